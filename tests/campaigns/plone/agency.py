"""Runs resumable uploads, the SQL mirror and a copy on a backup against a real Plone site, as the manual prints.

    python -m tests.campaigns.plone.agency DIRECTORY

Plone, PostgreSQL and the extras `mirror` and `backup` must be installed. DIRECTORY must be new, and keeps the
logs, the backup and the mirror.
"""

from __future__ import annotations

import base64
import io
import os
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote, urlparse

from PIL import Image
from psycopg2.extensions import parse_dsn
from raftstorage.ops.bench.postgresql import postgresql_server
from raftstorage.ops.local import LocalCluster

from tests.campaigns.plone.site import PASSWORD, PROGRAMS, Site, fetch, fetch_json
from tests.support.manual import read_blocks
from tests.support.mirrors import query, update_mirror

STORAGE = "<filestorage>\npath {var}/Data.fs\nblob-dir {var}/blobs\n</filestorage>"
UPLOADS, LARGE_BYTES = 6, 10_500_000
#: Gives files versions, and creates a second owner.
PREPARE = """
import transaction
site = app.Plone
kind = site.portal_types.File
kind.behaviors += ("plone.versioning",)
site.portal_repository.setVersionableContentTypes([*site.portal_repository.getVersionableContentTypes(), "File"])
site.portal_repository.addPolicyForContentType("File", "at_edit_autoversion")
site.acl_users.userFolderAddUser("ann", "a-long-password", ["Manager"], [])
transaction.commit()
"""
#: Prints the catalog's answer.
LARGE_FILES = """
for brain in app.Plone.portal_catalog.unrestrictedSearchResults(portal_type="File"):
    file = brain._unrestrictedGetObject()
    if file.file.getSize() > 10_000_000:
        print("FILE", file.getOwnerTuple()[1], brain.getPath(), file.file.getSize())
"""

_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def upload(url: str, name: str, data: bytes, login: str = f"admin:{PASSWORD}", **metadata: str) -> str:
    """Upload in two parts, and return the URL of the content. Raises HTTPError."""

    def send(url: str, method: str, body: bytes, **headers: object) -> str:
        headers |= {"Accept": "application/json", "Tus-Resumable": "1.0.0"}
        headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        texts = {name: str(value) for name, value in headers.items()}
        request = urllib.request.Request(url, body, texts, method=method)  # noqa: S310
        with _opener.open(request, timeout=300) as response:
            return response.headers["Location"]

    pairs = ({"filename": name} | metadata).items()
    encoded = ",".join(f"{key} {base64.b64encode(value.encode()).decode()}" for key, value in pairs)
    location = send(url, "POST", b"", **{"Upload-Length": len(data), "Upload-Metadata": encoded})
    middle, kind = len(data) // 2, {"Content-Type": "application/offset+octet-stream"}
    send(location, "PATCH", data[:middle], **kind, **{"Upload-Offset": 0})
    return send(location, "PATCH", data[middle:], **kind, **{"Upload-Offset": middle})


@contextmanager
def editing(url: str) -> Iterator[None]:
    """Create pages meanwhile, which conflicts with every other creation."""
    is_done = threading.Event()

    def edit() -> None:
        while not is_done.is_set():
            with suppress(urllib.error.HTTPError):
                fetch(url, "POST", {"@type": "Document", "title": "Page"})

    editor = threading.Thread(target=edit)
    editor.start()
    try:
        yield
    finally:
        is_done.set()
        editor.join()


def upload_beside_editor(url: str, prefix: str) -> list[str]:
    """Return the URLs of the uploads that succeeded. Each must have the right bytes."""
    stored = []
    with editing(url):
        for number in range(UPLOADS):
            data, login = (
                os.urandom(LARGE_BYTES + number),
                ["ann:a-long-password", f"admin:{PASSWORD}"][number % 2],
            )
            with suppress(urllib.error.HTTPError):
                stored.append(upload(f"{url}/@tus-upload", f"{prefix}-{number}.bin", data, login))
                assert fetch(f"{stored[-1]}/@@download", accept="*/*") == data
    print(f"{prefix}: {len(stored)} of {UPLOADS} uploads succeeded", flush=True)
    return stored


def upload_photos(url: str) -> None:
    """Plone rotates such a photo in its blob."""
    exif, photo = Image.Exif(), io.BytesIO()
    exif[0x0112] = 6
    Image.frombytes("RGB", (900, 600), os.urandom(900 * 600 * 3)).save(photo, "JPEG", exif=exif)
    stored = []
    with editing(url):
        for _ in range(UPLOADS):
            with suppress(urllib.error.HTTPError):
                stored.append(
                    upload(f"{url}/@tus-upload", "photo.jpg", photo.getvalue(), **{"content-type": "image/jpeg"})
                )
    assert len({fetch(f"{each}/@@download", accept="*/*") for each in stored}) == 1
    assert len(stored) == UPLOADS
    print(f"rotated photos: {len(stored)} of {UPLOADS} uploads succeeded", flush=True)


def rearrange(url: str, files: list[str]) -> None:
    """Replace, move, copy and delete files, and delete a folder."""
    for name in ("kept", "deleted"):
        fetch(url, "POST", {"@type": "Folder", "id": name, "title": name})
    for file, size in ((files[0], 100), (files[1], LARGE_BYTES + 100)):
        data = {"data": base64.b64encode(os.urandom(size)).decode(), "encoding": "base64", "filename": "new.bin"}
        fetch(file, "PATCH", {"file": data})
    assert len(fetch_json(f"{files[0]}/@history")) > 1
    fetch(f"{url}/kept/@copy", "POST", {"source": files[1]})
    fetch(f"{url}/kept/@move", "POST", {"source": files[2]})
    fetch(f"{url}/deleted/@move", "POST", {"source": files[3]})
    fetch(f"{url}/deleted", "DELETE")
    fetch(files[4], "DELETE")


def run_script(home: Path, uri: str, script: str) -> str:
    (path := home / "script.py").write_text(script)
    environment = os.environ | {"RAFTSTORAGE_URI": uri, "CONFLICT_RETRIES": "3"}
    command = [PROGRAMS / "zconsole", "run", home / "etc/zope.conf", path]
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def check_queries(source: str, target: str, expected: list[tuple[str, str, int]]) -> None:
    assert update_mirror(source, target).errors == 0
    content, latest, files, growth = read_blocks("guide/sql.md", "Examples", "sql")
    large_files = sorted(row for row in query(target, content, files) if row[2] > 10_000_000)
    assert large_files == expected, (large_files, expected)
    assert query(target, latest)
    if target.startswith("postgresql://"):
        growth = growth.replace("date(time, '-6 days', 'weekday 1')", "date_trunc('week', time)")
    assert any("ann" in user and size > LARGE_BYTES for _, user, size in query(target, growth))
    ((blobs,),) = query(target, "SELECT count(*) FROM reachable WHERE blob_size > 10000000")
    print(f"{urlparse(target).scheme or 'sqlite'}: {len(expected)} files, of {blobs} large reachable blobs")


def main(directory: Path) -> None:
    directory.mkdir()
    home = directory / "instance"
    with LocalCluster(1, directory / "cluster") as cluster, Site(directory, instances=[home.name]) as site:
        uri, (url,) = f"raftstorage://{cluster.addresses}", site.urls
        os.environ["RAFTSTORAGE_URI"] = uri
        site.generate(STORAGE)
        site.use_raftstorage()
        site.create()
        run_script(home, uri, PREPARE)
        site.start(uri)
        upload_beside_editor(url, "unfiltered")
        site.stop()

        subprocess.run(
            ["sh", "-ec", *read_blocks("guide/plone.md", "Uploads and exports")], cwd=directory, check=True
        )
        os.environ["TUS_TMP_FILE_DIR"] = str(parts := directory / "parts")
        site.start(uri)
        files = upload_beside_editor(url, "filtered")
        assert len(files) == UPLOADS
        upload_photos(url)
        try:
            upload(f"{url}/@tus-upload", "rejected.bin", b"x" * 1000, **{"@type": "Plone Site"})
            raise AssertionError("the upload was not rejected")
        except urllib.error.HTTPError:
            assert list(parts.iterdir()) == []
        rearrange(url, files)
        kept = fetch(f"{files[5]}/@@download", accept="*/*")
        site.stop()

        lines = [
            line.split() for line in run_script(home, uri, LARGE_FILES).splitlines() if line.startswith("FILE")
        ]
        expected = sorted((owner, path, int(size)) for _, owner, path, size in lines)
        subprocess.run([PROGRAMS / "raftstorage", "backup", directory / "backup", "--cluster", uri], check=True)
        check_queries(f"backup:{directory}/backup", str(directory / "site.sqlite"), expected)
        with postgresql_server(has_standby=False) as server:
            target = f"postgresql://postgres@/postgres?host={quote(parse_dsn(server.dsn)['host'])}"
            check_queries(cluster.addresses, target, expected)

        subprocess.run(["rm", "-rf", home / "var/blobcache"], check=True)
        site.start(f"backup:{directory}/backup?demostorage=true")
        assert fetch(f"{files[5]}/@@download", accept="*/*") == kept
        assert (
            fetch(f"{upload(f'{url}/@tus-upload', 'laptop.bin', b'laptop')}/@@download", accept="*/*") == b"laptop"
        )
        print("Plone reads and edits the backup")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
