"""Writes a sample of every kind of stored data with the installed release.

`tests/e2e/compatibility/test_released.py` opens the samples of all releases, and expects this content.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import date
from decimal import Decimal
from hashlib import sha256
from importlib import import_module
from pathlib import Path
from typing import Any

import transaction
import ZODB
from BTrees.OOBTree import OOBTree
from persistent.list import PersistentList
from persistent.mapping import PersistentMapping
from raftstorage import client
from raftstorage.client.collections import Collection, auto, each, nocase
from raftstorage.ops.local import LocalCluster
from ZODB.blob import Blob, is_blob_record

#: The logs of RocksDB and of the nodes, which name paths of the machine.
_LOG_FILE = re.compile(r"/(LOG[^/]*|node[^/]*\.log)$")


def list_contents(storage: client.ClientStorage) -> list[list[Any]]:
    """Return all transactions, with digests of their records and blobs, as the samples' JSON files have them."""
    found = []
    for stored in storage.iterator():
        records = []
        for record in stored:
            row = [record.oid.hex(), None if record.data is None else sha256(record.data).hexdigest()]
            if record.data is not None and is_blob_record(record.data):
                row.append(sha256(Path(storage.loadBlob(record.oid, record.tid)).read_bytes()).hexdigest())
            records.append(row)
        extension = {str(key): str(value) for key, value in stored.extension.items()}
        texts = [stored.user.decode(), stored.description.decode()]
        found.append([stored.tid.hex(), *texts, extension, sorted(records)])
    return found


def _run_command(*arguments: object) -> None:
    subprocess.run([sys.executable, "-m", "raftstorage.ops", *map(str, arguments)], check=True, stdout=sys.stderr)


@contextmanager
def _open_transaction(uri: str) -> Iterator[client.Connection]:
    with (
        tempfile.TemporaryDirectory() as blob_dir,
        client.open(uri, blob_dir=blob_dir) as db,
        db.transaction() as connection,
    ):
        yield connection


def _create(cls: type, **attributes: object) -> Any:
    created = cls()
    for name, value in attributes.items():
        setattr(created, name, value)
    return created


# ---- A ZODB application, in an embedded directory and in a cluster ---------------------------------------


def _edit_site(db: ZODB.DB, numbers: range) -> None:
    for number in numbers:
        with db.transaction(f"change {number}") as connection:
            current = connection.transaction_manager.get()
            current.user = "ada"
            current.setExtendedInfo("request", f"/edit/{number}")
            connection.root()["tree"][f"key-{number:03}"]["value"] = -number
            with connection.root()["picture"].open("w") as file:
                file.write(b"picture %d" % number * 100)


def _write_site(home: Path, name: str, addresses: str) -> None:
    """Write a history with a pack, an undo, blobs and a large record, and list it in NAME.json."""
    with closing(ZODB.DB(client.ClientStorage(addresses, blob_dir=str(home / f"{name}-blobs")))) as db:
        with db.transaction("first things") as connection:
            pages = {f"key-{n:03}": PersistentMapping(value=n, text="Zoë " * (n % 7)) for n in range(200)}
            connection.root()["tree"] = OOBTree(pages)
            connection.root()["picture"] = Blob(b"\x89PNG" + bytes(range(256)) * 50)
        _edit_site(db, range(3))
        db.pack()
        _edit_site(db, range(3, 8))
        db.undo(db.undoLog(0, 1)[0]["id"], transaction.get())
        transaction.commit()
        with db.transaction("large") as connection:
            connection.root()["large"] = PersistentMapping(data=b"x" * 3_000_000)
            del connection.root()["tree"]["key-199"]
        (home / f"{name}.json").write_text(json.dumps(list_contents(db.storage), indent=0))


# ---- An indexed collection, and its backup of two runs ---------------------------------------------------


def _create_books() -> Collection:
    library = import_module("library")
    indexes = ["author", "published", each("tags")]
    books = Collection(library.Book, key="isbn", unique=["slug"], indexes=indexes, text=["title"])
    authors = [_create(library.Author, name=f"author {number}") for number in range(7)]
    for number in range(600):
        book = _create(library.Book, isbn=number, slug=f"book-{number}", author=authors[number % 7])
        book.title = f"{('Distributed', 'Résumé of', 'Quiet')[number % 3]} objects {number}"
        book.published = date(2000 + number % 25, 1 + number % 12, 1)
        book.tags = PersistentList(["odd" if number % 2 else "even"])
        books.add(book)
    return books


def _write_library(home: Path) -> None:
    uri, blob_dir = f"embedded:{home / 'library'}", str(home / "library-blobs")
    with client.open(uri, blob_dir=blob_dir) as db:
        with db.transaction() as connection:
            connection.root["books"] = _create_books()
            connection.root["cover"] = client.Blob(b"first cover")
        (home / "library.json").write_text(json.dumps({"moment": db.undo_log()[0].tid.hex()}))
    _run_command("backup", home / "backup", "--cluster", uri)
    with client.open(uri, blob_dir=blob_dir) as db, db.transaction() as connection:
        connection.root["books"][5].title = "Replicated logs"
        connection.root["cover"] = client.Blob(b"second cover")
    _run_command("backup", home / "backup", "--cluster", uri)


# ---- Named databases, with a blob store and a backup of all ----------------------------------------------


def _create_invoices() -> Collection:
    invoice = import_module("hosting").Invoice
    customer = nocase("customer")
    invoices = Collection(invoice, key=auto("number"), unique=[(customer, "period")], indexes=["total", customer])
    for number in range(300):
        name = ("Émile", "zoe", "ADA")[number % 3]
        invoices.add(_create(invoice, number=None, customer=name, period=number // 3, total=Decimal(number) / 4))
    return invoices


def _write_hosting(home: Path) -> None:
    names, store = ("shop", "blog"), home / "hosting-store"
    store.mkdir()
    with LocalCluster(3, home / "hosting", blob_store=str(store)) as cluster:
        _run_command("database", "create", *names, "--cluster", cluster.addresses)
        for name in names:
            with _open_transaction(f"{cluster.addresses}/{name}") as connection:
                connection.root["picture"] = client.Blob(name.encode() * 30_000)
                connection.root["invoices"] = _create_invoices()
        _run_command("blobs", "offload", store, "--cluster", cluster.addresses, "--after", "0s")
        _run_command("backup", home / "hosting-backup", "--cluster", cluster.addresses, "--all")


# ---- A database with a quota, restored in place from an encrypted backup ---------------------------------


def _write_encrypted(home: Path) -> None:
    directory = home / "encrypted-backup"
    key = directory / "sample.key"  # it protects nothing but this sample
    backup = directory / "files", "--key-file", key
    directory.mkdir()
    _run_command("backup", "keygen", key)
    with LocalCluster(3, home / "encrypted") as cluster:
        uri = f"{cluster.addresses}/shop"
        _run_command("database", "create", "shop", "--quota", "1M", "--cluster", cluster.addresses)
        with client.open(uri) as db:
            for value in ("right", "wrong"):
                with db.transaction() as connection:
                    connection.root["value"] = value
            right_tid = db.undo_log()[1].tid.hex()
        _run_command("backup", *backup, "--cluster", uri)
        _run_command("restore", *backup, "--at", f"0x{right_tid}", "--cluster", uri, "--in-place", "--yes")
        _run_command("backup", *backup, "--cluster", uri)


# ---- A backup of two databases with a base image, and with later transactions ----------------------------


def _write_imaged(home: Path) -> None:
    backup = home / "imaged-backup"
    with tempfile.TemporaryDirectory() as directory, LocalCluster(1, Path(directory)) as cluster:
        _run_command("database", "create", "shop", "--cluster", cluster.addresses)
        for key in ("in the image", "after the image"):
            for name in ("1", "shop"):
                with _open_transaction(f"{cluster.addresses}/{name}") as connection:
                    connection.root[key] = client.Blob(f"{name}, {key}".encode() * 10_000)
            _run_command("backup", backup, "--cluster", cluster.addresses, "--all")
            if key == "in the image":
                _run_command("backup", "try", backup, "--image")


def archive_directories(home: Path) -> None:
    for directory in [path for path in home.iterdir() if path.is_dir()]:
        with tarfile.open(f"{directory}.tar.xz", "w:xz") as archive:
            archive.add(
                directory, directory.name, filter=lambda entry: None if _LOG_FILE.search(entry.name) else entry
            )
        shutil.rmtree(directory)


def write_samples(home: Path) -> None:
    """Fill the empty directory `home` with the archives and their JSON files."""
    sys.path.append(str(Path(__file__).parent))  # the stored records name the modules `library` and `hosting`
    _write_site(home, "embedded", f"embedded:{home / 'embedded'}")
    with LocalCluster(3, home / "cluster") as cluster:
        _write_site(home, "cluster", cluster.addresses)
    _write_library(home)
    _write_hosting(home)
    _write_encrypted(home)
    _write_imaged(home)
    archive_directories(home)
