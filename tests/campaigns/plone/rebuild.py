"""Follows the Plone guide's steps for a catalog rebuild, and compares the catalog with the site's content.

    PLONE/bin/python -m tests.campaigns.plone.rebuild DIRECTORY

One Zope process serves the public behind a mock of the proxy, and another rebuilds the catalog. Between the
indexing and the commit, a visitor reads an image whose scales do not exist yet, and an editor tries to save.

The catalog must be correct with the guide's rules for the proxy. With laxer rules it must be wrong, the guide's
`raftstorage log` must list the saves, and a second rebuild must repair it.

The site is built in DIRECTORY unless it is already there.
"""

from __future__ import annotations

import base64
import html
import io
import json
import logging
import multiprocessing
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import transaction
import ZODB
from raftstorage.client import ClientStorage
from raftstorage.ops.local import LocalCluster

from tests.bench import plone_site as site
from tests.bench.harness import run
from tests.bench.plone_catalog import compare_with_rebuilt_catalog

DOCUMENTS = 60
ADMINISTRATOR = f"Basic {base64.b64encode(b'admin:admin').decode()}"
OPEN, ONLY_GET, GUIDE = "everything passes", "only GET passes", "only GET passes, without credentials"

_resources = ExitStack()


def open_site(addresses: str) -> ZODB.DB:
    blob_dir = _resources.enter_context(tempfile.TemporaryDirectory())
    storage = ClientStorage(addresses, blob_dir=blob_dir, consistency="latest", commit_first=True)
    return _resources.enter_context(site.serve_from(storage))


def start_public_instance(directory: Path, addresses: str) -> None:
    logging.disable(logging.CRITICAL)
    site.start_plone(directory)
    open_site(addresses)


def close_site() -> None:
    _resources.close()


def pass_proxy(rules: str, user: str, environ: dict[str, Any], start_response: Any) -> Any:
    """Serve a request of `user` through the mock of the proxy."""
    from ZPublisher.WSGIPublisher import publish_module

    if rules != OPEN and environ["REQUEST_METHOD"] != "GET":
        start_response("403 Forbidden", [])
        return []
    if user and rules != GUIDE:
        environ["HTTP_AUTHORIZATION"] = user
    return publish_module(environ, start_response)


def prepare_round(number: int) -> str:
    """Add an image, and return the link with which the toolbar retracts a page."""
    from PIL import Image

    picture = io.BytesIO()
    Image.new("RGB", (900, 600), "red").save(picture, "PNG")
    data = base64.b64encode(picture.getvalue()).decode()
    image = {"data": data, "encoding": "base64", "filename": "red.png", "content-type": "image/png"}
    site.request(site.folder_url(number), {"@type": "Image", "id": f"image{number}", "image": image})
    page = site.request(site.document_url(number), application=partial(pass_proxy, OPEN, ADMINISTRATOR)).decode()
    links = re.findall(r'href="http://localhost([^"]*workflow_action=retract[^"]*)"', page)
    return html.unescape(links[0])


def use_site(rules: str, number: int, retract_link: str) -> None:
    """Read a new image's page and scales as a visitor, and try to change four pages as an editor."""
    visitor, image = partial(pass_proxy, rules, ""), f"{site.folder_url(number)}/image{number}"
    page = site.request(f"{image}/view", application=visitor).decode()
    for url in (*re.findall(r'src="http://localhost([^"]*@@images[^"]*)"', page), f"{image}/@@images/image/mini"):
        assert site.request(url, application=visitor).startswith(b"\x89PNG")
    edits = [
        (retract_link, None, "GET"),
        (site.folder_url(number), {"@type": "Document", "id": f"new{number}", "title": "New"}, "POST"),
        (site.document_url(number + 10), {"title": "Aardvark"}, "PATCH"),
        (site.document_url(number + 20), {}, "DELETE"),
    ]
    for url, body, method in edits:
        with suppress(RuntimeError):  # a refusal or a redirect
            site.request(url, body, method, partial(pass_proxy, rules, ADMINISTRATOR))


def rebuild_catalog(db: ZODB.DB, before_commit: Callable[[], object]) -> None:
    from Products.CMFCore.indexing import processQueue

    with closing(db.open()) as connection, site.act_as_administrator(connection.root()["Application"]) as app:
        site.enter_site(app).portal_catalog.clearFindAndRebuild()
        processQueue()
        before_commit()
        transaction.get().note("the rebuild")
        transaction.commit()


def is_catalog_correct(db: ZODB.DB) -> bool:
    try:
        compare_with_rebuilt_catalog(db)
    except (AssertionError, KeyError):
        return False
    return True


def list_saves(addresses: str, start: str) -> list[str]:
    """Print what the guide's command lists, and return the transactions of the editor."""
    command = [sys.executable, "-m", "raftstorage.ops", "log", "--cluster", addresses]
    command += ["--since", start, "--limit", "0"]
    print(subprocess.check_output(command, text=True), end="")
    listed = map(json.loads, subprocess.check_output([*command, "--json"], text=True).splitlines())
    return [each["description"] for each in listed if "admin" in each["user"]]


def check_rules(db: ZODB.DB, public: ProcessPoolExecutor, addresses: str, rules: str, number: int) -> None:
    print(f"\n{rules}:", flush=True)
    retract_link = public.submit(prepare_round, number).result()
    start = datetime.now(UTC).isoformat()
    rebuild_catalog(db, lambda: public.submit(use_site, rules, number, retract_link).result())
    saves, is_correct = list_saves(addresses, start), is_catalog_correct(db)
    print(f"{len(saves)} saves; the catalog is {'correct' if is_correct else 'wrong'}")
    assert is_correct == (not saves) == (rules == GUIDE)
    if not is_correct:
        rebuild_catalog(db, lambda: None)
        assert is_catalog_correct(db), "a second rebuild has not repaired the catalog"


def main(directory: Path) -> None:
    logging.disable(logging.CRITICAL)
    site.start_plone(directory)
    if not (directory / "Data.fs").exists():
        site.build_site(directory, DOCUMENTS)
    with ExitStack() as stack:
        addresses = stack.enter_context(LocalCluster(start_timeout=120)).addresses
        blob_dir = stack.enter_context(tempfile.TemporaryDirectory())
        with closing(ClientStorage(addresses, blob_dir=blob_dir)) as target:
            site.copy_site(directory, target)
        db = open_site(addresses)
        stack.callback(close_site)
        public = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        public.submit(start_public_instance, directory, addresses).result()
        stack.callback(lambda: public.submit(close_site).result())
        for number, rules in enumerate((GUIDE, ONLY_GET, OPEN)):
            check_rules(db, public, addresses, rules, number)


if __name__ == "__main__":
    run(main)
