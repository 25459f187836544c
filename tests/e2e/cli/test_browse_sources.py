"""`raftstorage browse` on what production has: TLS, a failover, offloaded blobs and an encrypted bucket."""

from __future__ import annotations

import re
import urllib.request
from contextlib import contextmanager
from html import unescape
from urllib.parse import urljoin

from raftstorage.proto.transport.tls import TLS_VARIABLE

from tests.support.commands import COMMAND, ForkedProcess
from tests.support.mock_bucket import Bucket, serve_bucket
from tests.support.offloading import Site, run

PNG = b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 400

_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(url):
    with _opener.open(url, timeout=60) as response:
        return response.read()


@contextmanager
def browsing(directory, *arguments):
    """Yield the printed link."""
    with ForkedProcess(COMMAND, ["browse", *map(str, arguments), "--no-open"], directory / "errors") as process:
        try:
            link = process.stdout.readline().strip()
            assert link, (directory / "errors").read_text()
            yield link
        finally:
            process.kill()


def read_picture(link, key):
    """Click the blob `key` on the root's page, and return its preview."""
    url = re.search(rf'href="([^"]*)">&#39;{key}&#39;', fetch(link).decode())[1]
    page = fetch(urljoin(link, unescape(url))).decode()
    assert f"{len(PNG):,} bytes" in page
    return fetch(urljoin(link, unescape(re.search(r'<img src="([^"]*)"', page)[1])))


def test_an_offloaded_blob_with_tls_and_through_a_failover(start_cluster, tmp_path, monkeypatch):
    cluster = start_cluster(tls=True, blob_store=str(tmp_path / "store"))
    monkeypatch.setenv(TLS_VARIABLE, str(cluster.certificates.operator))
    site = Site(cluster.addresses, tmp_path)
    site.write(before=PNG)
    site.offload("--min-size", "1")
    assert len(site.objects()) == 1
    with browsing(tmp_path, cluster.addresses) as link:
        assert read_picture(link, "before") == PNG
        cluster.kill(cluster.leader(timeout=60))
        site.write(after=PNG)
        assert read_picture(link, "after") == PNG


def test_an_encrypted_backup_in_a_bucket(tmp_path, monkeypatch):
    site, key = Site(f"embedded:{tmp_path}/db", tmp_path), tmp_path / "key"
    site.write(picture=PNG)
    with serve_bucket(Bucket()) as environment:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        run("backup", "keygen", key)
        run("backup", "s3://bucket/site", "--cluster", site.addresses, "--key-file", key)
        assert "write backup:s3://bucket/site" in run("browse", "s3://bucket/site", status=2)
        with browsing(tmp_path, "backup:s3://bucket/site", "--key-file", key) as link:
            assert read_picture(link, "picture") == PNG
            latest = re.search(r'href="([^"]*/transactions/\w+)"', fetch(f"{link}transactions").decode())[1]
            assert f"stored: {len(PNG):,} bytes" in fetch(urljoin(link, latest)).decode()
