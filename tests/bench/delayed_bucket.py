"""A mock S3 bucket in memory, whose responses are delayed: `python -m tests.bench.delayed_bucket SECONDS`.

It serves any number of concurrent requests, and needs less CPU time than its clients, so that a benchmark measures
the delay and not the store. It has no multipart uploads, and checks no signatures.

The first line of output is the URL. Each line of input is answered with the number of requests and the most that
were in flight since the previous line, and with the CPU time so far. The process exits when its input is closed.
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from bisect import bisect_right
from contextlib import suppress
from email.utils import formatdate
from urllib.parse import parse_qsl, unquote

PAGE_ENTRIES = 1000

Response = tuple[int, bytes, str]  # the status, the body and further header lines


class Bucket:
    def __init__(self, delay: float) -> None:
        self._delay = delay
        self._files: dict[str, tuple[bytes, float]] = {}
        self._sorted_names: list[str] | None = None
        self.requests = self.in_flight = self.most_in_flight = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                method, target, _ = first.split()
                headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                self.requests, self.in_flight = self.requests + 1, self.in_flight + 1
                self.most_in_flight = max(self.most_in_flight, self.in_flight)
                await asyncio.sleep(self._delay)
                self.in_flight -= 1
                status, data, more = self._respond(method, target, headers, body)
                head = f'HTTP/1.1 {status} -\r\nContent-Length: {len(data)}\r\nETag: "1"\r\n{more}\r\n'
                writer.write(head.encode() + (b"" if method == "HEAD" else data))
        writer.close()

    def _respond(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Response:
        path, _, query = target.partition("?")
        name = unquote(path).lstrip("/").partition("/")[2]
        if "list-type" in query:
            return 200, self._list(dict(parse_qsl(query))).encode(), ""
        if method == "PUT":
            if "if-none-match" in headers and name in self._files:
                return 412, b"", ""
            self._files[name], self._sorted_names = (body, time.time()), None
            return 200, b"", ""
        if method == "POST" and query.startswith("delete"):
            names, self._sorted_names = re.findall("<Key>(.*?)</Key>", body.decode()), None
            for each in names:
                self._files.pop(each, None)
            rows = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in names)
            return 200, f"<DeleteResult>{rows}</DeleteResult>".encode(), ""
        if method not in ("GET", "HEAD"):
            return 501, b"", ""
        if name not in self._files:
            return 404, b"", ""
        data, modified = self._files[name]
        more = f"Last-Modified: {formatdate(modified, usegmt=True)}\r\n"
        if not (wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", headers.get("range", ""))):
            return 200, data, more
        start, last = int(wanted[1]), min(int(wanted[2]), len(data) - 1)
        if start > last:
            return 416, b"", ""
        return 206, data[start : last + 1], f"{more}Content-Range: bytes {start}-{last}/{len(data)}\r\n"

    def _list(self, query: dict[str, str]) -> str:
        self._sorted_names = self._sorted_names or sorted(self._files)
        prefix, after = query.get("prefix", ""), query.get("continuation-token") or query.get("start-after", "")
        rows: dict[str, None] = {}
        for name in self._sorted_names[bisect_right(self._sorted_names, max(prefix, after)) :]:
            if not name.startswith(prefix):
                break
            directory, is_nested, _ = name[len(prefix) :].partition("/")
            if is_nested and "delimiter" in query:
                rows[f"<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"] = None
                continue
            data, modified = self._files[name]
            date = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(modified))
            fields = f"<Key>{name}</Key><Size>{len(data)}</Size><LastModified>{date}</LastModified>"
            rows[f"<Contents>{fields}</Contents>"] = None
            if len(rows) >= PAGE_ENTRIES:
                rows[f"<NextContinuationToken>{name}</NextContinuationToken>"] = None
                break
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>"


async def main(delay: float) -> None:
    bucket = Bucket(delay)
    server = await asyncio.start_server(bucket.serve, "127.0.0.1", 0, backlog=1024)
    print(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        print(bucket.requests, bucket.most_in_flight, time.process_time(), flush=True)
        bucket.requests = bucket.most_in_flight = 0


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1])))
