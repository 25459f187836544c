"""A Paste filter that lets Zope retry the last request of a resumable (TUS) upload.

plone.restapi moves the parts into a blob, and deletes the upload's metadata, before the commit. After a conflict,
Zope's retry therefore responds with 404. The filter keeps a hard link to the complete file until the request ends.

The link has a name of its own. Under the upload's name, a killed process would leave a complete upload that was
never stored, and the client's next HEAD request would take it for stored.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import logging
import os
import shutil
import textwrap
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any, cast
from uuid import uuid4
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from raftstorage.client.zodb.wrapping import wrap_method

log = logging.getLogger(__name__)

#: The `compute_fingerprint` of each `TUSUpload` that `python -m tests.campaigns.plone.agency` has tested.
#: The class is the same in plone.restapi 9.13 to 10.3.
TESTED_FINGERPRINTS = frozenset({"0957904a88b8ca6b"})
#: JPEG and TIFF. Plone rotates such a photo inside its blob's file, so each attempt needs a copy.
_PHOTO_SIGNATURES = (b"\xff\xd8", b"II", b"MM")


class _CompleteUpload:
    """A second name for the file of a `TUSUpload`, whose last part has arrived."""

    def __init__(self, upload: Any) -> None:
        self.metadata: dict[str, Any] = upload.metadata()
        self._upload = upload
        self._link = Path(f"{upload.filepath}-{uuid4().hex}")
        self._marker = Path(f"{self._link}.json")  # makes Plone expire the link if this process is killed
        self._stamp: tuple[int, int] | None = None

    def create_link(self) -> None:
        try:
            self._marker.write_text("{}")
            os.link(self._upload.filepath, self._link)
        except OSError:
            return  # without hard links, a retry finds nothing
        self._stamp = self._read_stamp()
        self.restore()

    def _read_stamp(self) -> tuple[int, int]:
        status = self._link.stat()
        return status.st_size, status.st_mtime_ns

    @property
    def is_intact(self) -> bool:
        """Whether the link has the uploaded bytes. An add-on can write to its blob, which is the same file."""
        return self._stamp is not None and self._stamp == self._read_stamp()

    def restore(self) -> None:
        """Give the next attempt a file that it can consume."""
        Path(self._upload.filepath).unlink(missing_ok=True)
        with self._link.open("rb") as file:
            is_photo = file.read(2) in _PHOTO_SIGNATURES
        if is_photo:
            shutil.copyfile(self._link, self._upload.filepath)
        else:
            os.link(self._link, self._upload.filepath)

    def remove(self) -> None:
        self._link.unlink(missing_ok=True)
        self._marker.unlink(missing_ok=True)
        self._upload.cleanup()


#: The uploads that the current request has completed, by their ids.
_completed: ContextVar[dict[str, _CompleteUpload]] = ContextVar("completed")


def _read_metadata(original: Callable[[Any], Any], upload: Any) -> Any:
    """Without metadata, Plone responds with 404. It must never append the last part to a consumed file."""
    complete = _completed.get({}).get(upload.uid)
    if complete is None:
        return original(upload)
    return complete.metadata if upload.finished or complete.is_intact else {}


def _write_part(original: Callable[..., None], upload: Any, *arguments: Any, **keywords: Any) -> None:
    completed = _completed.get(None)
    if completed is not None and upload.uid in completed:
        completed[upload.uid].restore()
        upload.finished = True
        return
    original(upload, *arguments, **keywords)
    if completed is not None and upload.finished:
        completed[upload.uid] = _CompleteUpload(upload)
        completed[upload.uid].create_link()


def compute_fingerprint(source: str) -> str:
    """Return a hash of Python code, which ignores its comments, docstrings and formatting."""
    tree = ast.parse(textwrap.dedent(source))
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node) is not None:
            del node.body[0]
    return hashlib.sha256(ast.unparse(tree).encode()).hexdigest()[:16]


def _find_upload_class() -> type:
    """Return plone.restapi's `TUSUpload`. Raises LookupError unless it has the code that the filter relies on."""
    try:
        from plone.restapi.services.content.tus import TUSUpload

        fingerprint = compute_fingerprint(inspect.getsource(TUSUpload))
    except (ImportError, OSError) as error:
        raise LookupError(f"it cannot read the class TUSUpload of plone.restapi ({error})") from None
    if fingerprint not in TESTED_FINGERPRINTS:
        raise LookupError(f"it was not tested with the class TUSUpload of this plone.restapi ({fingerprint})")
    return cast(type, TUSUpload)


@cache
def _wrap_uploads(upload_class: type) -> None:
    wrap_method(upload_class, "metadata", _read_metadata)
    wrap_method(upload_class, "write", _write_part)


def make_filter(application: WSGIApplication, global_conf: Mapping[str, str]) -> WSGIApplication:
    """Wrap Zope, unless its plone.restapi is untested. This is the entry point `egg:raftstorage#uploads`."""
    try:
        _wrap_uploads(_find_upload_class())
    except LookupError as reason:
        log.warning(
            "raftstorage#uploads has no effect, because %s. A resumable upload that conflicts fails with 404",
            reason,
        )
        return application

    def keep_uploads(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        completed: dict[str, _CompleteUpload] = {}
        token = _completed.set(completed)
        try:
            return application(environ, start_response)
        finally:
            _completed.reset(token)
            for upload in completed.values():
                with suppress(OSError):  # the request may have committed, and Plone expires what is left
                    upload.remove()

    return keep_uploads
