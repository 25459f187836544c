"""Builds the Plone site of the benchmarks as a FileStorage, and runs Plone in this process.

    python -m tests.bench.plone_site DIRECTORY [--documents 500]

The site has the classic UI, the REST API, and 500 published documents in 30 folders. Plone must be installed. It
is imported only by `start_plone`, and can be started only once in a process.
"""

from __future__ import annotations

import base64
import io
import itertools
import json
import os
import random
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import transaction
import ZODB.blob
from ZODB.FileStorage import FileStorage

from tests.bench.harness import run

SECTIONS, FOLDERS, DOCUMENTS = 6, 30, 500
PROFILES = ("plone.app.contenttypes", "plone.app.layout", "plonetheme.barceloneta", "plone.restapi")
#: The size of each connection's object cache in Plone's default configuration.
CACHED_OBJECTS = 30_000
SITE_ZCML = """
<configure xmlns="http://namespaces.zope.org/zope" xmlns:five="http://namespaces.zope.org/five">
  <include package="Products.Five"/>
  <five:loadProducts file="meta.zcml"/>
  <five:loadProducts/>
  <five:loadProductsOverrides/>
  <securityPolicy component="AccessControl.security.SecurityPolicy"/>
</configure>
"""

_rng = random.Random(1)
WORDS = ["".join(_rng.choices("bcdfgklmnprstvaeiouaeiou", k=_rng.randint(4, 9))) for _ in range(20_000)]
_WEIGHTS = list(itertools.accumulate(1 / (rank + 1) for rank in range(len(WORDS))))


def make_text(rng: random.Random, words: int) -> str:
    """Return random words whose frequencies follow Zipf's law, as in natural text."""
    return " ".join(rng.choices(WORDS, cum_weights=_WEIGHTS, k=words))


def make_document(rng: random.Random, name: str) -> dict[str, str]:
    """Return the body of a request that creates a document."""
    return {"@type": "Document", "id": name, "title": make_text(rng, 4), "text": f"<p>{make_text(rng, 150)}</p>"}


def folder_url(number: int) -> str:
    """Return the URL of the folder that holds document `number`."""
    return f"/site/s{number % FOLDERS % SECTIONS}/f{number % FOLDERS}"


def document_url(number: int) -> str:
    return f"{folder_url(number)}/d{number}"


def start_plone(home: Path) -> None:
    """Start Plone on an empty in-memory database. Compiled templates are kept in `home` for the next start."""
    home = home.resolve()
    for name in ("var", "etc", "templates"):
        (home / name).mkdir(parents=True, exist_ok=True)
    os.environ["CHAMELEON_CACHE"] = str(home / "templates")
    (home / "etc/site.zcml").write_text(SITE_ZCML)
    conf = home / "etc/zope.conf"
    conf.write_text(f"instancehome {home}\n<zodb_db main>\nmount-point /\n<mappingstorage/>\n</zodb_db>\n")

    from Zope2.Startup.run import make_wsgi_app

    make_wsgi_app({}, str(conf))


@contextmanager
def serve_from(storage: Any) -> Iterator[ZODB.DB]:
    """Make the running Plone serve requests from `storage`, with empty object caches, and then close it."""
    import Zope2
    from App.ZApplication import ZApplicationWrapper
    from OFS.Application import Application
    from Zope2.App.ClassFactory import ClassFactory

    wrapper = Zope2.bobo_application
    db = ZODB.DB(storage, cache_size=CACHED_OBJECTS, class_factory=ClassFactory, database_name="main")
    with closing(db):
        ZApplicationWrapper(db, "Application", Application)  # creates the application object in an empty database
        previous, wrapper._db = wrapper._db, db
        try:
            yield db
        finally:
            wrapper._db = previous


def request(url: str, body: object = None, method: str = "POST", application: Any = None) -> bytes:
    """Get a page anonymously, or send `body` to the REST API as the administrator. Return the response's body.

    `application` is a WSGI application that wraps Zope's publisher.
    """
    from ZPublisher.WSGIPublisher import publish_module

    path, _, query = url.partition("?")
    data = b"" if body is None else json.dumps(body).encode()
    environ = {
        "REQUEST_METHOD": "GET",
        "PATH_INFO": path,
        "QUERY_STRING": query,
        "SERVER_NAME": "localhost",
        "SERVER_PORT": "80",
        "SERVER_PROTOCOL": "HTTP/1.1",
        "CONTENT_LENGTH": str(len(data)),
        "HTTP_ACCEPT": "text/html",
        "wsgi.url_scheme": "http",
        "wsgi.input": io.BytesIO(data),
    }
    if body is not None:
        environ |= {
            "REQUEST_METHOD": method,
            "HTTP_ACCEPT": "application/json",
            "CONTENT_TYPE": "application/json",
            "HTTP_AUTHORIZATION": f"Basic {base64.b64encode(b'admin:admin').decode()}",
        }
    statuses: list[str] = []
    page = b"".join((application or publish_module)(environ, lambda status, _headers: statuses.append(status)))
    if not statuses[0].startswith("2"):
        raise RuntimeError(f"{url} failed with {statuses[0]}: {page[-1500:]!r}")
    return page


def open_site_file(directory: Path, *, read_only: bool = True) -> FileStorage:
    return FileStorage(str(directory / "Data.fs"), blob_dir=str(directory / "blobs"), read_only=read_only)


def copy_site(directory: Path, target: Any) -> None:
    """Copy the site in `directory` into an empty storage."""
    with closing(open_site_file(directory)) as source:
        if type(target).__module__.startswith("ZEO."):  # its own method omits blobs
            ZODB.blob.copyTransactionsFromTo(source, target)
        else:
            target.copyTransactionsFrom(source)


def build_site(directory: Path, documents: int = DOCUMENTS) -> None:
    """Create Data.fs and its blobs in `directory`. Plone must be running."""
    with serve_from(open_site_file(directory, read_only=False)) as db:
        with closing(db.open()) as connection:
            application = connection.root()["Application"]
            application.acl_users.userFolderAddUser("admin", "admin", ["Manager"], [])
            with act_as_administrator(application) as app:
                _add_content(app, documents)
        request(document_url(0))  # Plone writes during the first request that a site serves
        db.pack()


@contextmanager
def act_as_administrator(application: Any) -> Iterator[Any]:
    """Yield Zope's application object, wrapped in a request of the administrator."""
    from AccessControl.SecurityManagement import newSecurityManager, noSecurityManager
    from Testing.makerequest import makerequest
    from zope.component.hooks import setSite
    from zope.globalrequest import clearRequest, setRequest

    app = makerequest(application)
    setRequest(app.REQUEST)
    newSecurityManager(None, app.acl_users.getUser("admin").__of__(app.acl_users))
    try:
        yield app
    finally:
        setSite(None)
        noSecurityManager()
        clearRequest()


def enter_site(app: Any) -> Any:
    """Return the Plone site, and activate its components."""
    from zope.component.hooks import setSite

    setSite(app.site)
    return app.site


def _add_content(app: Any, documents: int) -> None:
    from plone.app.textfield.value import RichTextValue
    from plone.dexterity.utils import createContentInContainer
    from Products.CMFPlone.factory import addPloneSite

    profiles = tuple(f"{name}:default" for name in PROFILES)
    addPloneSite(app, "site", title="Benchmark", default_language="en", extension_ids=profiles)
    site, rng = enter_site(app), random.Random(2)

    def add(container: Any, kind: str, name: str, **fields: object) -> Any:
        fields |= {"id": name, "title": make_text(rng, 4), "description": make_text(rng, 15)}
        item = createContentInContainer(container, kind, checkConstraints=False, **fields)
        site.portal_workflow.doActionFor(item, "publish")
        return item

    sections = [add(site, "Folder", f"s{number}") for number in range(SECTIONS)]
    folders = [add(sections[number % SECTIONS], "Folder", f"f{number}") for number in range(FOLDERS)]
    for number in range(documents):
        subject = (WORDS[rng.randrange(40)],)
        text = RichTextValue(f"<p>{make_text(rng, 150)}</p>", "text/html", "text/x-html-safe")
        add(folders[number % FOLDERS], "Document", f"d{number}", subject=subject, text=text)
        if number % 10 == 0:
            transaction.commit()
    transaction.commit()


def main(directory: Path, documents: int = DOCUMENTS) -> None:
    start_plone(directory)
    build_site(directory, documents)


if __name__ == "__main__":
    run(main)
