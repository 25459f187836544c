"""Serves every database of a cluster in one browser. A database is opened when it is first visited."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple

from flask import Flask, render_template, request
from markupsafe import Markup
from raftstorage.client.zodb import POSException
from raftstorage.ops.browser.app import create_app
from raftstorage.ops.browser.source import Source
from raftstorage.ops.output.errors import CommandError
from werkzeug.exceptions import BadGateway, Conflict

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIEnvironment

#: The path below which each database has its pages.
_PREFIX = "/database/"
#: The WSGI environment key for the URL at which the browser as a whole is mounted.
_BASE_KEY = "raftstorage.base"


class _OpenDatabase(NamedTuple):
    database_id: str | None
    app: Flask
    resources: ExitStack


class DatabaseSwitch:
    """A WSGI application with the pages of the database `first` at the top, and of each one below /database/NAME.

    A name can come to mean another database, so each request looks up the id that has the name. A page's links
    have the form /database/NAME@ID, and are refused once the name has another id. So is the printed link.

    Args:
        first: The name of the database that the command was given.
        list_ids: Returns the ids of the cluster's databases by name, or nothing if no node responds.
        open_storage: Opens a database by name.
    """

    def __init__(
        self,
        first: str,
        list_ids: Callable[[], Mapping[str, str]],
        open_storage: Callable[[str], AbstractContextManager[Any]],
    ) -> None:
        self._first = first
        self._list_ids = list_ids
        self._open_storage = open_storage
        self._ids = list_ids()
        self._first_id = self._ids.get(first, "")
        self._opened: dict[str, _OpenDatabase] = {}
        self._lock = threading.Lock()
        self._get_app(first)  # the command fails if its own database cannot be opened

    def close(self) -> None:
        for database in self._opened.values():
            database.resources.close()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        base, path = environ["SCRIPT_NAME"], environ["PATH_INFO"]
        environ = environ | {_BASE_KEY: base}
        self._ids = self._list_ids() or self._ids
        segment, _, rest = path.removeprefix(_PREFIX).partition("/")
        name, _, linked_id = segment.partition("@")
        if path.startswith(_PREFIX) and (linked_id or name in self._ids):
            environ |= {"PATH_INFO": f"/{rest}"}
        else:
            name, linked_id = self._first, self._first_id
        if linked_id and linked_id != self._ids.get(name):
            return self._refuse_link(base, name, linked_id)(environ, start_response)
        environ |= {"SCRIPT_NAME": self._locate(base, name)}
        try:
            app = self._get_app(name)
        except (POSException.POSError, OSError, CommandError) as error:
            return BadGateway(f"cannot open the database {name}: {error}")(environ, start_response)
        return app(environ, start_response)

    def _locate(self, base: str, name: str) -> str:
        """Return the path of a database's pages. The default database needs no id, because it never changes."""
        return f"{base}{_PREFIX}{name}@{self._ids[name]}" if name in self._ids else base

    def _refuse_link(self, base: str, name: str, linked_id: str) -> Conflict:
        problem = "now means another database" if name in self._ids else "no longer means a database"
        text = Markup("Cannot show this page: the name {} {}. ").format(name, problem)
        new_name = next((each for each, its_id in self._ids.items() if its_id == linked_id), None)
        if new_name is None:
            text += "The database that the link came from was dropped."
        else:
            text += Markup('The link came from the database that is now <a href="{}/">{}</a>.').format(
                self._locate(base, new_name), new_name
            )
        if name in self._ids:
            text += Markup(' Or open <a href="{}/">the new {}</a>.').format(self._locate(base, name), name)
        return Conflict(text)

    def _get_app(self, name: str) -> Flask:
        with self._lock:
            database_id = self._ids.get(name)
            if name in self._opened and self._opened[name].database_id != database_id:
                self._opened.pop(name).resources.close()
            if name not in self._opened:
                with ExitStack() as resources:
                    app = self._create_app(Source(resources.enter_context(self._open_storage(name))))
                    self._opened[name] = _OpenDatabase(database_id, app, resources.pop_all())
            return self._opened[name].app

    def _create_app(self, source: Source) -> Flask:
        app = create_app(source)
        app.add_url_rule("/databases", "databases", self._list_databases, methods=["GET"])
        app.context_processor(lambda: {"has_databases": len(self._ids) > 1})
        return app

    def _list_databases(self) -> str:
        base = request.environ[_BASE_KEY]
        return render_template("databases.html", urls={name: f"{self._locate(base, name)}/" for name in self._ids})
