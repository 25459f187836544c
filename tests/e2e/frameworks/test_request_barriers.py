"""A request pays exactly one read barrier, in the real frameworks. The node counts them."""

from __future__ import annotations

import runpy
from urllib.error import HTTPError

import pytest
import transaction
import ZODB
from raftstorage.node.service.reads.barriers import ReadBarriers

from tests.support.manual import DOCS, read_blocks
from tests.support.zope_site import Zope

pytestmark = [pytest.mark.integration, pytest.mark.nodes(count=1)]


@pytest.fixture
def count_barriers(shared_nodes, monkeypatch):
    """A function that returns the barriers of a request. The minimum omits a client's occasional catching up."""
    respond, received = ReadBarriers._report_last_tid, []
    monkeypatch.setattr(ReadBarriers, "_report_last_tid", lambda *args: received.append(1) or respond(*args))

    def count_once(request):
        received.clear()
        request()
        return len(received)

    return lambda request: min(count_once(request) for _ in range(5))


@pytest.fixture
def load_application(shared_nodes, tmp_path, import_from, monkeypatch):
    opened, initialize = [], ZODB.DB.__init__
    monkeypatch.setattr(
        ZODB.DB, "__init__", lambda db, *args, **kw: (opened.append(db), initialize(db, *args, **kw))[1]
    )
    import_from(DOCS / "examples")

    def load(framework, change=str):
        (source,) = read_blocks("guide/python-service.md", framework, "python")
        (tmp_path / "shop.py").write_text(change(source))
        return runpy.run_path(str(tmp_path / "shop.py"), run_name=__name__)["create_app"](
            f"raftstorage://{shared_nodes.addresses}"
        )

    yield load
    for db in opened:
        db.close()
    transaction.abort()


def use_implicit_manager(source):
    setting = '"tm.manager_hook": "pyramid_tm.explicit_manager",'
    assert setting in source
    return source.replace(setting, "")


@pytest.mark.parametrize(("item", "status"), [("tea", 204), (None, 400)])
@pytest.mark.parametrize(
    ("framework", "module", "change"),
    [
        ("Pyramid", "pyramid_zodbconn", str),
        ("Pyramid", "pyramid_zodbconn", use_implicit_manager),
        ("Flask", "flask", str),
        ("FastAPI", "fastapi", str),
    ],
)
def test_the_recipes_of_the_manual(load_application, count_barriers, framework, module, change, item, status):
    pytest.importorskip(module)
    application = load_application(framework, change)
    if framework == "FastAPI":
        put = pytest.importorskip("fastapi.testclient").TestClient(application).put
    else:
        client = pytest.importorskip("webtest").TestApp(application, lint=False)
        put = lambda path, json: client.put_json(path, json, status="*")  # noqa: E731

    def request():
        assert put("/orders/1", json={"item": item}).status_code == status

    assert count_barriers(request) == 1


def test_zope(shared_nodes, count_barriers, tmp_path):
    pytest.importorskip("Zope2")
    zope = Zope(tmp_path / "zope", shared_nodes.addresses)

    def get_missing_page():
        with pytest.raises(HTTPError):
            zope.visitor.get("/missing")

    zope.start()
    try:
        manager = zope.manager
        assert count_barriers(lambda: zope.visitor.get("/")) == 1
        assert count_barriers(get_missing_page) == 1
        assert count_barriers(lambda: manager.post("/manage_changeProperties", {"title": "Shop"})) == 1
    finally:
        zope.stop()
