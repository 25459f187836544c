"""The Plone example's scripts recognize a site with any id, on real Zope objects and a mock of Plone."""

from __future__ import annotations

import runpy
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from time import sleep
from typing import Any
from unittest import mock

import pytest
import transaction
import ZODB
from ZODB.MappingStorage import MappingStorage

EXAMPLE = Path(__file__).parents[3] / "helm" / "examples" / "plone"
#: The path and type of the objects in Zope's root, and whether one of them is a site.
DATABASES = pytest.mark.parametrize(
    ("objects", "has_site"),
    [
        pytest.param({}, False, id="empty"),
        pytest.param({"customers": "Folder"}, False, id="folder"),
        pytest.param({"Plone": "Plone Site"}, True, id="default id"),
        pytest.param({"intranet": "Plone Site"}, True, id="other id"),
        pytest.param({"customers": "Folder", "customers/shop": "Plone Site"}, True, id="in a folder"),
        pytest.param({"sites": "Folder (Ordered)", "sites/shop": "Plone Site"}, True, id="in an ordered folder"),
    ],
)


class WouldWait(Exception):
    """The script has called `mock_sleep`."""


def mock_sleep(seconds: float) -> None:
    if threading.current_thread() is threading.main_thread():
        raise WouldWait
    sleep(seconds)  # for the threads that other tests have left


@pytest.fixture
def db() -> Iterator[ZODB.DB]:
    db = ZODB.DB(MappingStorage())
    yield db
    transaction.abort()
    db.close()


def create_application(objects: dict[str, str]) -> Any:
    application = pytest.importorskip("OFS.Application").Application()
    for path, meta_type in objects.items():
        parent, _, name = path.rpartition("/")
        item = pytest.importorskip("OFS.Folder").Folder(name)
        item.meta_type = meta_type
        application.unrestrictedTraverse(parent)._setObject(name, item)
    return application


@DATABASES
def test_site_and_admin_are_created_only_without_a_site(
    objects: dict[str, str], has_site: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    application, mock_factory = create_application(objects), mock.Mock()
    monkeypatch.setitem(sys.modules, "Products.CMFPlone.factory", mock_factory)
    monkeypatch.setenv("ADMIN_PASSWORD", "dummy")
    runpy.run_path(str(EXAMPLE / "create_site.py"), {"app": application})
    assert mock_factory.addPloneSite.call_count == (0 if has_site else 1)
    assert application.acl_users.getUserNames() == ([] if has_site else ["admin"])


@DATABASES
def test_pods_wait_only_without_a_site(
    objects: dict[str, str], has_site: bool, db: ZODB.DB, monkeypatch: pytest.MonkeyPatch
) -> None:
    with db.transaction() as connection:
        connection.root()["Application"] = create_application(objects)
    mock_resolver = mock.Mock(return_value=(lambda: db.storage, {}))
    monkeypatch.setattr("raftstorage.client.config.uri.resolve_cluster", mock_resolver)
    monkeypatch.setattr("time.sleep", mock_sleep)
    monkeypatch.setenv("RAFTSTORAGE_URI", "raftstorage://unused")
    try:
        runpy.run_path(str(EXAMPLE / "wait_for_site.py"))
    except WouldWait:
        assert not has_site
    else:
        assert has_site
