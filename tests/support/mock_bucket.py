"""A mock S3 bucket in memory, which counts requests and bytes.

It serves any number of concurrent requests, and needs less CPU time than its clients, so that a benchmark measures
the delay and not the store. It checks no signatures, and no conditions of a multipart upload.
"""

from __future__ import annotations

import asyncio
import math
import re
import secrets
import threading
import time
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from email.utils import formatdate
from urllib.parse import parse_qsl, unquote, urlsplit

#: With these fields, an entry of a listing has the size that it has in S3.
_OTHER_FIELDS = f"<ETag>&quot;{0:032}&quot;</ETag><StorageClass>STANDARD</StorageClass>"

Response = tuple[int, bytes, str]  # the status, the body and further header lines
_DENIED = 403, b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>", ""


class Bucket:
    """The bucket. `counts` has the requests by kind, and the bytes of their bodies as `down` and `up`."""

    page_entries = 1000

    def __init__(self, delay: float = 0.0) -> None:
        self._delay = delay
        self.files: dict[str, tuple[bytes, float]] = {}
        self._sorted_names: list[str] = []
        self._parts: dict[str, dict[int, bytes]] = {}  # by upload id and part number
        self.requests = self.in_flight = self.most_in_flight = 0
        self.counts: Counter[str] = Counter()
        #: The bytes that were read from each file.
        self.downloads: Counter[str] = Counter()
        #: The retention period: the bucket refuses to delete a younger file.
        self.locked_seconds = 0.0
        #: The files under a legal hold, which the bucket refuses to delete.
        self.held: set[str] = set()
        #: The accepted uploads of each file, all of which a versioned bucket would keep.
        self.versions: Counter[str] = Counter()
        #: A larger upload is rejected, as by a proxy.
        self.max_upload_bytes = math.inf
        self.rejection_status = 413
        #: Overwrite despite If-None-Match, like Garage, and like Ceph in a versioned bucket.
        self.ignores_conditions = False
        #: Answer 403 for a missing file, like Ceph if s3:ListBucket has a prefix condition.
        self.denies_missing_files = False
        #: Listings wait while this returns True, like those of MinIO behind many delete markers.
        self.is_listing_delayed: Callable[[], bool] = lambda: False

    def put(self, name: str, data: bytes, modified: float | None = None) -> None:
        if name not in self.files:
            insort(self._sorted_names, name)
        self.files[name] = data, time.time() if modified is None else modified

    def remove(self, name: str) -> None:
        if self.files.pop(name, None):
            del self._sorted_names[bisect_left(self._sorted_names, name)]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, asyncio.CancelledError, ConnectionError):
            while True:
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                method, target, _ = first.split()
                headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                self.requests, self.in_flight = self.requests + 1, self.in_flight + 1
                self.most_in_flight = max(self.most_in_flight, self.in_flight)
                await asyncio.sleep(self._delay)
                while "list-type" in target and self.is_listing_delayed():  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                self.in_flight -= 1
                status, data, more = self._respond(method, target, headers, body)
                kind = "LIST" if "list-type" in target else method
                self.counts.update({kind: 1, "up": len(body), "down": 0 if method == "HEAD" else len(data)})
                if kind == "GET":
                    self.downloads[urlsplit(target).path.split("/", 2)[2]] += len(data)
                head = f'HTTP/1.1 {status} -\r\nContent-Length: {len(data)}\r\nETag: "1"\r\n{more}\r\n'
                writer.write(head.encode() + (b"" if method == "HEAD" else data))
        writer.close()

    def _respond(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Response:
        path, _, query = target.partition("?")
        name = unquote(path).lstrip("/").partition("/")[2]
        if "list-type" in query and name:  # the endpoint includes a bucket
            return 404, b"<Error><Code>NoSuchKey</Code></Error>", ""
        if "list-type" in query:
            return 200, self._list(dict(parse_qsl(query))).encode(), ""
        if "upload" in query:
            return self._upload_in_parts(method, name, dict(parse_qsl(query)), body)
        if method == "PUT":
            if "if-none-match" in headers and name in self.files and not self.ignores_conditions:
                return 412, b"", ""
            if len(body) > self.max_upload_bytes:
                return self.rejection_status, b"", ""
            self.versions[name] += 1
            self.put(name, body)
            return 200, b"", ""
        if method == "POST" and query.startswith("delete"):
            return _DENIED  # Ceph denies DeleteObjects to a key that has s3:DeleteObject on BUCKET/*
        if method == "DELETE":
            return self._delete(name)
        if method not in ("GET", "HEAD"):
            return 501, b"", ""
        if name not in self.files:
            return _DENIED if self.denies_missing_files else (404, b"", "")
        data, modified = self.files[name]
        more = f"Last-Modified: {formatdate(modified, usegmt=True)}\r\n"
        if not (wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", headers.get("range", ""))):
            return 200, data, more
        start, last = int(wanted[1]), min(int(wanted[2]), len(data) - 1)
        if start > last:
            return 416, b"", ""
        return 206, data[start : last + 1], f"{more}Content-Range: bytes {start}-{last}/{len(data)}\r\n"

    def _upload_in_parts(self, method: str, name: str, query: dict[str, str], body: bytes) -> Response:
        if "uploadId" not in query:
            upload_id = secrets.token_hex(8)
            self._parts[upload_id] = {}
            return 200, f"<Result><UploadId>{upload_id}</UploadId></Result>".encode(), ""
        if method == "PUT":
            self._parts[query["uploadId"]][int(query["partNumber"])] = body
            return 200, b"", ""
        parts = self._parts.pop(query["uploadId"])
        if method == "POST":
            self.versions[name] += 1
            self.put(name, b"".join(parts[number] for number in sorted(parts)))
        return 200, b'<Result><ETag>"1"</ETag></Result>', ""

    def _delete(self, name: str) -> Response:
        is_locked = name in self.files and 0 <= time.time() - self.files[name][1] < self.locked_seconds
        if is_locked or name in self.held:
            return _DENIED
        self.remove(name)
        return 204, b"", ""

    def _list(self, query: dict[str, str]) -> str:
        prefix, after = query.get("prefix", ""), query.get("continuation-token") or query.get("start-after", "")
        rows: dict[str, None] = {}
        for name in self._sorted_names[bisect_right(self._sorted_names, max(prefix, after)) :]:
            if not name.startswith(prefix):
                break
            directory, is_nested, _ = name[len(prefix) :].partition("/")
            if is_nested and "delimiter" in query:
                rows[f"<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"] = None
                continue
            data, modified = self.files[name]
            date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(modified))
            fields = f"<Key>{name}</Key><Size>{len(data)}</Size><LastModified>{date}</LastModified>"
            rows[f"<Contents>{fields}{_OTHER_FIELDS}</Contents>"] = None
            if len(rows) >= self.page_entries:
                rows[f"<NextContinuationToken>{name}</NextContinuationToken>"] = None
                break
        return f"<ListBucketResult>{''.join(sorted(rows, key=lambda row: row[:4]))}</ListBucketResult>"


@contextmanager
def serve_bucket(bucket: Bucket) -> Iterator[dict[str, str]]:
    """Serve `bucket` on a loopback port from a thread, and yield the environment variables for its clients."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        server = runner.run(asyncio.start_server(bucket.serve, "127.0.0.1", 0, backlog=1024))
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield {
                "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}",
                "AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}",
                "AWS_ACCESS_KEY_ID": "key",
                "AWS_SECRET_ACCESS_KEY": "secret",
                "AWS_REGION": "us-east-1",
                "AWS_EC2_METADATA_DISABLED": "true",
            }
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()


def fill_temporary_file(store, data: bytes):
    """Return a new temporary file of `store` that holds `data`."""
    temporary = store.create_temporary_file()
    with store.open_temporary_file(temporary) as file:
        file.write(data)
    return temporary
