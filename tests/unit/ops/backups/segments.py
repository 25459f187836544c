"""Builds backups from lists of revisions, without a database."""

import hashlib
from dataclasses import replace

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.segment import BlobInfo, Revision, TransactionHeader
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.proto.tids import Z64, next_tid


def add_segment(archive, transactions, *, has_gap=False):
    """Publish a segment with the given lists of revisions, whose tids count up from 1."""

    def fill(writer):
        tid = archive.manifest.last
        for revisions in transactions:
            writer.add_transaction(TransactionHeader(tid := next_tid(tid), description=tid))
            for each in revisions:
                writer.add_revision(each)
        return tid, tid if has_gap else Z64

    part = archive.write(archive.manifest.last, fill)
    archive.publish(lambda old: replace(old, parts=[*old.parts, part]))


def tid(number):
    return number.to_bytes(8)


def make_archive(path, *counts, **fields):
    """Return a backup with a segment for each count of transactions, whose manifest has the given `fields`."""
    archive = Archive(DirectoryStore(path))
    for count in counts:
        add_segment(archive, [[Revision(Z64, b"root")]] * count)
    update_manifest(archive, **fields)
    return archive


def update_manifest(archive, **fields):
    archive.publish(lambda old: replace(old, **fields))


def store_blob(archive, data):
    """Store a blob's file, and return what a revision records about it."""
    blob = BlobInfo(hashlib.sha256(data).digest(), len(data), 0)
    archive.store.create(blob_name(blob.digest), data)
    return blob


def write_items(archive, after, last, items, restorable_from=0):
    """Write an unpublished segment. A number among the `items` begins the transaction with that tid."""

    def fill(writer):
        for item in items:
            if isinstance(item, int):
                writer.add_transaction(TransactionHeader(tid(item)))
            else:
                (writer.add_revision if isinstance(item, Revision) else writer.add_pack_event)(item)
        return tid(last), tid(restorable_from)

    return archive.write(tid(after), fill)
