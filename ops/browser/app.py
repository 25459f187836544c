"""The browser's web application: URL routing, error pages, access control, and the server on 127.0.0.1.

Only a web browser that has the printed link gets access. Other users of the machine and other websites do not.

The secret is the first path segment of every URL. It is not stored in a cookie, because browsers send the cookies
for 127.0.0.1 to every local server, including those of other users. Websites cannot read each other's URLs, and
the Referrer-Policy header keeps the URL out of the Referer header.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
import secrets
import sys
import threading
import webbrowser
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flask import Flask, Response, render_template
from raftstorage.client.zodb import POSException
from raftstorage.node.diagnostics.theme import THEME_CSS
from raftstorage.ops.browser.history_views import HistoryPages
from raftstorage.ops.browser.source import NotFound, ReferenceIndex, Source
from raftstorage.ops.browser.views import ObjectPages, ReferencePages
from raftstorage.ops.inspection.memory_limit import OUT_OF_MEMORY, limit_memory
from raftstorage.ops.output.errors import CommandError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

STYLE = THEME_CSS + Path(__file__).with_name("style.css").read_text("utf-8")

#: Accepted values of the Host header. Rejecting other names prevents DNS rebinding attacks. Any port is accepted,
#: because the port may have been forwarded.
_LOCAL_HOST_PATTERN = re.compile(r"(?:127\.0\.0\.1|localhost)(?::\d{1,5})?", re.IGNORECASE)
SECURITY_HEADERS = [
    (
        "Content-Security-Policy",
        "default-src 'none'; style-src 'self'; img-src 'self' data:; form-action 'self'; base-uri 'none'; "
        "frame-ancestors 'none'",
    ),
    ("Referrer-Policy", "no-referrer"),
    ("X-Content-Type-Options", "nosniff"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
]

LISTEN_HOST = "127.0.0.1"
_THREADS = 8


def create_app(source: Source) -> Flask:
    """Create the WSGI application. It serves only GET requests."""
    app = Flask(__name__, static_folder=None)
    app.jinja_env.trim_blocks = app.jinja_env.lstrip_blocks = True
    app.jinja_env.finalize = _escape_surrogates
    app.before_request(source.clear_cache)
    app.context_processor(lambda: {"database": source.name})
    referring = ReferenceIndex(source.storage)
    objects, references = ObjectPages(source, referring), ReferencePages(source, referring)
    history = HistoryPages(source, referring)
    for rule, page in (
        ("/", objects.root),
        ("/object/<oid>", objects.object),
        ("/object/<oid>/history", history.history),
        ("/object/<oid>/references", references.references),
        ("/blob/<oid>/<tid>", objects.blob),
        ("/transactions", history.transactions),
        ("/transactions/<tid>", history.transaction),
        ("/go", objects.go),
        ("/style.css", style),
    ):
        app.add_url_rule(rule, page.__name__, page, methods=["GET"])
    for error in (NotFound, ValueError, POSException.POSError, OSError, MemoryError):
        app.register_error_handler(error, render_error)
    app.register_error_handler(404, render_not_found)
    return app


def _escape_surrogates(value: Any) -> Any:
    """Escape lone surrogates, which a pickle can hold in any name, and which UTF-8 cannot encode."""
    return value.encode(errors="backslashreplace").decode() if type(value) is str else value


def style() -> Response:
    return Response(STYLE, mimetype="text/css")


def render_error(error: Exception) -> Any:
    if isinstance(error.__cause__ or error, MemoryError):
        return render_template("problem.html", problem=OUT_OF_MEMORY), 500
    status = 404 if isinstance(error, NotFound) else 400 if isinstance(error, ValueError) else 500
    return render_template("problem.html", problem=str(error) or type(error).__name__), status


def render_not_found(_: Exception) -> Any:
    return render_template("problem.html", problem="There is no such page."), 404


class AccessGuard:
    """WSGI middleware that admits only requests whose path starts with a random secret."""

    def __init__(self, inner: WSGIApplication) -> None:
        self._inner = inner
        self.secret = secrets.token_urlsafe(24)
        self._tickets: set[str] = set()
        self._lock = threading.Lock()

    def issue_ticket(self) -> str:
        """Return a single-use path that redirects to the secret URL.

        The web browser is launched with this path instead of the secret, because other users of the machine can
        read its command line.
        """
        ticket = secrets.token_urlsafe(24)
        self._tickets.add(ticket)
        return f"/once/{ticket}"

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        def start(status: str, headers: list[tuple[str, str]], *error: Any) -> Callable[[bytes], object]:
            return start_response(status, [*headers, *SECURITY_HEADERS], *error)

        def refuse(status: str, why: str) -> Iterable[bytes]:
            start(status, [("Content-Type", "text/plain; charset=utf-8")])
            return [f"{why}\n".encode()]

        if not _LOCAL_HOST_PATTERN.fullmatch(environ.get("HTTP_HOST", "")):
            return refuse(
                "421 Misdirected Request", "This server accepts only the host names 127.0.0.1 and localhost."
            )
        if environ["REQUEST_METHOD"] not in ("GET", "HEAD"):
            return refuse("405 Method Not Allowed", "This server is read-only.")
        _, first, *rest = environ["PATH_INFO"].split("/", 2)
        if first == "once" and self._redeem_ticket("".join(rest), environ):
            start("303 See Other", [("Location", f"/{self.secret}/")])
            return []
        if not hmac.compare_digest(first.encode("latin-1", "replace"), self.secret.encode()):
            return refuse("403 Forbidden", "Open the link that `raftstorage browse` printed.")
        inner = {**environ, "SCRIPT_NAME": f"/{first}", "PATH_INFO": "/" + "".join(rest)}
        return self._inner(inner, start)

    def _redeem_ticket(self, ticket: str, environ: WSGIEnvironment) -> bool:
        with self._lock:
            if not any(
                hmac.compare_digest(ticket.encode("latin-1", "replace"), each.encode()) for each in self._tickets
            ):
                return False
            self._tickets.clear()
        user = _peer_uid(environ)
        return user is None or user == os.getuid()


def _peer_uid(environ: WSGIEnvironment) -> int | None:
    """Return the uid of the process that opened the connection, or None if /proc does not provide it."""
    try:
        port = int(environ["REMOTE_PORT"])
        with Path("/proc/net/tcp").open() as table:
            ends = f"0100007F:{port:04X}", f"0100007F:{int(environ['SERVER_PORT']):04X}"
            return next((int(row[7]) for row in map(str.split, table) if tuple(row[1:3]) == ends), None)
    except (OSError, KeyError, ValueError):
        return None


class _MemoryGuard(ExitStack):
    """WSGI middleware that limits the memory of the process, from the first request until it is closed.

    The limit is not set earlier, because the web browser that the command launches would inherit it.
    """

    def __init__(self, inner: WSGIApplication) -> None:
        super().__init__()
        self._inner = inner
        self._is_limited = False
        self._lock = threading.Lock()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        with self._lock:
            if not self._is_limited:
                self.enter_context(limit_memory())
                self._is_limited = True
        return self._inner(environ, start_response)


def serve(pages: Any, port: int, say: Callable[[str], object], *, opens: bool) -> None:
    """Serve the WSGI application `pages` until Ctrl-C. If `opens` is true, also launch a web browser.

    Port 0 selects a free port. Raises CommandError if the port is in use.
    """
    import waitress

    # waitress logs a warning whenever no thread is idle, which happens on the first request while threads start.
    logging.getLogger("waitress.queue").setLevel(logging.ERROR)
    limited = _MemoryGuard(pages)
    guarded = AccessGuard(limited)
    try:
        server = waitress.create_server(guarded, host=LISTEN_HOST, port=port, threads=_THREADS, ident=None)
    except OSError as error:
        raise CommandError(f"cannot listen on {LISTEN_HOST}:{port}: {error.strerror}") from None
    address = f"http://{LISTEN_HOST}:{server.effective_port}"
    say(f"{address}/{guarded.secret}/")
    if opens and _has_display():
        threading.Thread(target=webbrowser.open, args=[address + guarded.issue_ticket()], daemon=True).start()
    with limited:
        server.run()


def _has_display() -> bool:
    """Return True if there is a graphical display. Otherwise a text-mode browser would take over the terminal."""
    return not sys.platform.startswith("linux") or bool({"DISPLAY", "WAYLAND_DISPLAY"} & os.environ.keys())
