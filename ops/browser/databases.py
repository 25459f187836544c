"""Serves every database of a cluster in one browser. A database is opened when it is first visited."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any

from flask import Flask, render_template, request
from raftstorage.client.zodb import POSException
from raftstorage.ops.browser.app import create_app
from raftstorage.ops.browser.source import Source
from werkzeug.exceptions import BadGateway

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIEnvironment

#: The path below which each database has its pages.
_PREFIX = "/database/"
#: The WSGI environment key for the URL at which the browser as a whole is mounted.
_BASE_KEY = "raftstorage.base"


class DatabaseSwitch(ExitStack):
    """A WSGI application with the pages of `first` at the top, and those of each of `names` below /database/NAME.

    `open_storage` opens a database by name. Closing this object closes those databases.
    """

    def __init__(
        self, first: Source, names: Sequence[str], open_storage: Callable[[str], AbstractContextManager[Any]]
    ) -> None:
        super().__init__()
        self._names = names
        self._open_storage = open_storage
        self._first = self._create_app(first)
        self._apps: dict[str, Flask] = {}
        self._lock = threading.Lock()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        base, path = environ["SCRIPT_NAME"], environ["PATH_INFO"]
        environ = environ | {_BASE_KEY: base}
        name, _, rest = path.removeprefix(_PREFIX).partition("/")
        if not path.startswith(_PREFIX) or name not in self._names:
            return self._first(environ, start_response)
        try:
            app = self._get_app(name)
        except (POSException.POSError, OSError) as error:
            return BadGateway(f"cannot open the database {name}: {error}")(environ, start_response)
        return app(environ | {"SCRIPT_NAME": f"{base}{_PREFIX}{name}", "PATH_INFO": f"/{rest}"}, start_response)

    def _get_app(self, name: str) -> Flask:
        with self._lock:
            if name not in self._apps:
                self._apps[name] = self._create_app(Source(self.enter_context(self._open_storage(name))))
            return self._apps[name]

    def _create_app(self, source: Source) -> Flask:
        app = create_app(source)
        app.add_url_rule("/databases", "databases", self._list_databases, methods=["GET"])
        app.context_processor(lambda: {"has_databases": True})
        return app

    def _list_databases(self) -> str:
        base = request.environ[_BASE_KEY]
        return render_template("databases.html", urls={name: f"{base}{_PREFIX}{name}/" for name in self._names})
