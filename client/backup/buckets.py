"""A backup in a bucket of an object store, by `obstore`: S3 and what speaks it, Google's, Azure's."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from http import HTTPStatus
from itertools import count
from operator import itemgetter
from pathlib import Path
from typing import Any
from urllib.parse import quote

from .stores import BackupError, Exists, File, Missing, Unavailable, Writer

#: Bytes of a larger file that go at once, and how many of these parts are under way. A store takes 10,000.
PART_BYTES, PARTS, MOST_PARTS = 8 << 20, 3, 9_000
#: Seconds for one request, and for all tries of it; how often it is tried again. The first answer is waited for by
#: a person.
PATIENCE, FIRST_PATIENCE = (120, 300, 12), (15, 15, 3)
#: How often a page of a list is asked for that breaks off.
LISTS = 10
#: What is told of credentials that are not there, by the stores' schemes.
_WANTED = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or run `aws configure export-credentials --format env`",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS, or run `gcloud auth application-default login`",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
#: What is used before a machine's own identity.
_KEYS = (
    "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_SKIP_SIGNATURE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)  # fmt: skip
_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT", "AZURE_STORAGE_ENDPOINT")
#: In addresses at which clouds tell a machine its identity.
_METADATA = ("/latest/api/token", "/latest/meta-data/", "/computeMetadata/", "/metadata/identity/")
#: In answers that blame the caller (400 to 499), and are others a moment later.
_PASSING = ("code: 408", "code: 429", "RequestTimeout<")
#: What stores say, in XML or JSON, and what a system says of a connection.
_SAID = re.compile(r'<Code>(.*?)</Code>\s*<Message>(.*?)</Message>|"message": *"([^"]+)"', re.DOTALL)
_MET = re.compile(r'\b(?:message|error): "([^"]+)"|\b(TimedOut)\b')


class Bucket:
    """A folder in a bucket, or a whole one. Credentials, region and endpoint come from the environment, as for the
    store's own tools, or are a machine's or a pod's own identity."""

    may_go = False

    def __init__(self, url: str) -> None:
        scheme, _, rest = url.partition(":")
        names = [name for name in rest.split("/") if name]
        if scheme not in _WANTED or not names or not rest.startswith("//"):
            known = " or ".join(f"{each}://BUCKET/FOLDER" for each in _WANTED)
            raise BackupError(f"{url}: name a directory, or {known}")
        self.name = f"{scheme}://{'/'.join(names)}"
        self._no_keys = f"there are no credentials: set {_WANTED[scheme]}"
        alone = os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true"
        if scheme == "s3" and alone and not any(map(os.environ.get, _KEYS)):
            raise BackupError(f"{self.name}: {self._no_keys}")
        try:
            import obstore
            from obstore.store import from_url
        except ImportError:
            raise BackupError(f"{self.name}: install raftstorage[backup] for backups in object stores") from None
        self._obstore = obstore
        plain = any(os.environ.get(name, "").startswith("http://") for name in _ENDPOINTS)
        address = f"{scheme}://{'/'.join([names[0], *map(quote, names[1:])])}"

        def store(seconds: float, most: float, tries: int) -> Any:
            return from_url(
                address,
                client_options={"timeout": timedelta(seconds=seconds), "allow_http": plain},
                retry_config={"max_retries": tries, "retry_timeout": timedelta(seconds=most)},
            )

        try:
            self._store, self._patient = store(*FIRST_PATIENCE), store(*PATIENCE)
        except Exception as error:  # obstore's own classes, and ValueError
            raise BackupError(f"{self.name}: {_reason(str(error))}") from error

    @contextmanager
    def writing(self, name: str) -> Iterator[Writer]:
        with self._errors(name):
            file = self._obstore.open_writer(self._store, name, buffer_size=PART_BYTES, max_concurrency=PARTS)
        writer = _BucketWriter(self, name, file)
        try:
            yield writer
        except BaseException as error:
            with suppress(Exception):  # what was sent stays until the bucket's own rules remove it
                file.__exit__(type(error), error, None)
            raise
        self._finish(name, writer.written, file.close)

    def _finish(self, name: str, size: int, upload: Callable[[], object]) -> None:
        """If only the answer to an upload's last request was lost, the next try finds that it is over."""
        with self._errors(name):
            try:
                upload()
            except FileNotFoundError:
                if self._obstore.head(self._store, name)["size"] != size:
                    raise

    def create(self, name: str, data: bytes) -> None:
        with self._errors(name):
            self._obstore.put(self._store, name, data, mode="create")

    def temporary(self) -> Path:
        descriptor, path = tempfile.mkstemp(prefix="raftstorage-backup-")
        os.close(descriptor)
        return Path(path)

    def take(self, path: Path, name: str) -> None:
        size = path.stat().st_size
        part = max(PART_BYTES, size // MOST_PARTS)
        put = self._obstore.put
        self._finish(name, size, lambda: put(self._store, name, path, chunk_size=part, max_concurrency=PARTS))
        path.unlink()

    def settle(self) -> None:
        """What a bucket has taken is durable."""

    def read(self, name: str, start: int, size: int) -> bytes:
        with self._errors(name):
            try:
                return bytes(self._obstore.get_range(self._store, name, start=start, length=size)) if size else b""
            except self._obstore.exceptions.GenericError as error:
                if _status(str(error)) == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # it ends before `start`
                    return b""
                raise

    def stream(self, name: str) -> Iterator[bytes]:
        """Each part by a request of its own: a single one breaks off when its reader is slow."""
        at = 0
        while data := self.read(name, at, PART_BYTES):
            yield data
            at += len(data)
            if len(data) < PART_BYTES:
                return

    def files(self, prefix: str) -> Iterator[File]:
        latest, broken = prefix, 0
        while True:
            with self._errors(prefix.rpartition("/")[0]):
                try:
                    for page in self._obstore.list(self._store, offset=latest):
                        self._store, broken = self._patient, 0
                        for path, size, time in map(itemgetter("path", "size", "last_modified"), page):
                            if not path.startswith(prefix):
                                return
                            yield File(path, size, time.timestamp())
                            latest = path
                    return
                except self._obstore.exceptions.GenericError as error:
                    broken += 1
                    if not _is_asked_again(error, broken):
                        raise

    def names(self) -> list[str]:
        with self._errors(""):
            for broken in count(1):
                try:
                    found = self._obstore.list_with_delimiter(self._store)
                    break
                except self._obstore.exceptions.GenericError as error:
                    if not _is_asked_again(error, broken):
                        raise
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return [path.rstrip("/") for path in paths if path.strip("/")]  # some have a file for the folder itself

    def remove(self, name: str) -> None:
        with suppress(Missing), self._errors(name):
            self._obstore.delete(self._store, name)

    def clean(self) -> None:
        """What was sent stays until the bucket's own rules remove it."""

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        """What obstore raises, as BackupError."""
        exceptions, where = self._obstore.exceptions, f"{self.name}/{name}".rstrip("/")
        try:
            yield
        except exceptions.AlreadyExistsError:
            raise Exists(f"{where} is there already") from None
        except (exceptions.BaseError, OSError) as error:
            text = str(error)
            if isinstance(error, FileNotFoundError) and "NoSuchBucket" not in text:
                raise Missing(f"{where} is missing") from None
            lasting = 400 <= _status(text) < 500 and not any(word in text for word in _PASSING)
            reason = self._no_keys if any(path in text for path in _METADATA) else _reason(text)
            raise (BackupError if lasting else Unavailable)(f"{where}: {reason}") from error
        self._store = self._patient


class _BucketWriter:
    def __init__(self, bucket: Bucket, name: str, file: Any) -> None:
        self._bucket = bucket
        self._name = name
        self._file = file
        self.written = 0

    def write(self, data: bytes) -> None:
        with self._bucket._errors(self._name):
            self._file.write(data)
        self.written += len(data)


def _is_asked_again(error: Exception, broken: int) -> bool:
    """A list whose answer has broken off, `broken` times in a row. All else obstore tries again itself."""
    return broken < LISTS and "response body" in str(error)


def _status(text: str) -> int:
    """Of an answer that the library tells of; 0: there was none."""
    found = re.search(r"status code: (\d{3})", text)
    return int(found[1]) if found else 0


def _reason(text: str) -> str:
    """The cause, out of what the library tells developers, in one line."""
    told, _, details = text.partition("\n\nDebug source:")
    if said := _SAID.search(told):
        return ": ".join(" ".join(each.split()) for each in said.groups() if each)
    told = " ".join(told.split())
    if "HTTP error" not in told:
        return told.rpartition(" - ")[2]
    address = re.search(r"https?://[^/\s]+", told)
    met = _MET.findall(details) or [("the connection failed", "")]
    return (met[-1][0] or "no answer in time") + (f" ({address[0]})" if address else "")
