"""The SQL mirror, and Plone on a backup in a distant bucket, with a small site's records multiplied.

    python -m tests.campaigns.plone.copies write SITE_BACKUP NEW_BACKUP OBJECTS [scattered]
    python -m tests.campaigns.plone.copies mirror LOCATION TARGET
    python -m tests.campaigns.plone.copies reports FILE
    PLONE/bin/python -m tests.campaigns.plone.copies pages BACKUP NEW_DIRECTORY [PATH...]

`write` spreads copies of the site's current records evenly between its transactions, and renumbers all objects in
the order of their creation. The site works as before, but its own BTrees stay small. It omits blobs above 1 MB.
`scattered` instead gives each current record a random oid and position, as if all had been edited since.
`tests.campaigns.plone.agency` leaves such a site's backup.

`mirror` times a first run and a query of `reachable`, and `reports` times ops/plone/reports.sql on such a mirror.
`pages` starts Plone on a mock bucket that delays each request by 30 ms, and requests each path twice. They require
Linux.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from raftstorage.client.backup.archive import Archive
from raftstorage.client.backup.manifest import blob_name
from raftstorage.client.backup.segment import Revision, SegmentWriter, TransactionHeader
from raftstorage.client.backup.stores import DirectoryStore
from raftstorage.proto.records import OID_PATTERN
from raftstorage.proto.tids import Z64, next_tid

from tests.bench.distant_store import make_record, measure
from tests.campaigns.plone.site import Site, fetch
from tests.support.mirrors import open_reports, query
from tests.support.mock_bucket import Bucket, serve_bucket

DELAY_SECONDS = 0.03
MAX_BLOB_BYTES = 1_000_000
#: The number of records in a transaction of copies, as when an editor adds a page.
TRANSACTION_RECORDS = 200

Transaction = tuple[TransactionHeader, list[Revision]]


def read_site(archive: Archive) -> list[Transaction]:
    transactions: list[Transaction] = []
    for part in archive.manifest.restore_chain(archive.manifest.last):
        for item in archive.segment(part).read_all():
            if isinstance(item, TransactionHeader):
                transactions.append((item, []))
            elif isinstance(item, Revision) and not (item.blob and item.blob.size > MAX_BLOB_BYTES):
                transactions[-1][1].append(item)
    return transactions


def renumber(revision: Revision, oids: dict[bytes, bytes]) -> Revision:
    data = revision.data and OID_PATTERN.sub(lambda found: b"\x08" + oids.get(found[1], found[1]), revision.data)
    return Revision(oids[revision.oid], data, blob=revision.blob)


def multiply(site: list[Transaction], objects: int) -> Iterator[TransactionHeader | Revision]:
    current = {each.oid: each._replace(blob=None) for _, revisions in site for each in revisions}
    copies = objects // len(current) - 1
    numbers = (number.to_bytes(8) for number in range(1, 1 << 62))
    oids, roots = {Z64: Z64}, []
    for position, (header, revisions) in enumerate(site, 1):
        oids |= {each.oid: next(numbers) for each in revisions if each.oid not in oids}
        yield header
        yield from (renumber(each, oids) for each in revisions)
        tid = header.tid
        while len(roots) < copies * position // len(site):
            copied = {oid: next(numbers) for oid in current}
            roots.append(int.from_bytes(copied[Z64]))
            for number, each in enumerate(current.values()):
                if not number % TRANSACTION_RECORDS:
                    yield TransactionHeader(tid := next_tid(tid))
                yield renumber(each, copied)
    # The root also refers to the copies. Its state is a dict, which ends with SETITEM or SETITEMS and STOP.
    holder = next(numbers)
    yield TransactionHeader(next_tid(tid))
    yield Revision(holder, make_record(b"", roots))
    root = renumber(current[Z64], oids).data
    yield Revision(Z64, root[:-1] + b"X\x06\0\0\0copiesC\x08" + holder + b"Qs.")


def scatter(site: list[Transaction], objects: int) -> Iterator[TransactionHeader | Revision]:
    rng = random.Random(1)
    current = {each.oid: each for _, revisions in site for each in revisions}
    numbers = rng.sample(range(1, objects), len(current))
    oids = {oid: number.to_bytes(8) for oid, number in zip(current, numbers, strict=True)} | {Z64: Z64}
    moved = {oids[oid]: renumber(each, oids) for oid, each in current.items()}
    records, tid = [each.data for each in current.values()], site[-1][0].tid
    for position, number in enumerate(rng.sample(range(objects), objects)):
        if not position % TRANSACTION_RECORDS:
            yield TransactionHeader(tid := next_tid(tid))
        oid = number.to_bytes(8)
        yield moved.get(oid) or Revision(oid, rng.choice(records))


def write_backup(source: str, path: str, objects: str, layout: str = "") -> None:
    old, new = Archive(DirectoryStore(Path(source))), Archive(DirectoryStore(Path(path)))

    def fill(writer: SegmentWriter) -> tuple[bytes, bytes]:
        tid = Z64
        for item in (scatter if layout == "scattered" else multiply)(read_site(old), int(objects)):
            if isinstance(item, TransactionHeader):
                writer.add_transaction(item)
                tid = item.tid
            else:
                writer.add_revision(item)
        return tid, Z64

    part = new.write(Z64, fill)
    for digest, _ in new.segment(part).blobs():
        (target := Path(path, blob_name(digest))).parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(b"".join(old.stream_blob(digest)))
    new.publish(lambda manifest: replace(manifest, parts=[part], checked=time.time()))
    print(f"{part.records:,} records, {part.raw / 1e6:,.0f} MB")


def time_mirror(location: str, target: str) -> None:
    usage = measure(sys.executable, "mirror", target, "--cluster", location)
    ((objects,),) = query(target, "SELECT count(*) FROM objects")
    print(
        f"{objects:,} objects: {usage.seconds:.1f} s, {usage.cpu_seconds:.1f} s CPU, {usage.peak_bytes >> 20} MiB"
    )
    begun = time.monotonic()
    ((reachable,),) = query(target, "SELECT count(*) FROM reachable")
    print(f"{reachable:,} are reachable: {time.monotonic() - begun:.1f} s")


def time_reports(target: str) -> None:
    begun, cpu_before = time.monotonic(), time.process_time()
    with closing(open_reports(target)) as reports:
        print(f"{time.monotonic() - begun:.1f} s, {time.process_time() - cpu_before:.1f} s CPU")
        for table in ("items", "owners", "space", "broken_links", "broken_relations"):
            (rows,) = reports.execute(f"SELECT count(*) FROM plone_{table}").fetchone()  # noqa: S608
            print(f"plone_{table}: {rows:,} rows")


def time_pages(backup: str, directory: str, *paths: str) -> None:
    from raftstorage.client.backup.locations import open_store

    bucket = Bucket()
    with serve_bucket(bucket) as environment, Site(Path(directory).absolute(), instances=["instance"]) as site:
        os.environ.update(environment)
        store = open_store("s3://bucket/site")
        for file in filter(Path.is_file, Path(backup).rglob("*")):
            with store.open_writer(str(file.relative_to(backup)), file.stat().st_size) as writer:
                writer.write(file.read_bytes())
        site.generate("<filestorage>\n</filestorage>")
        site.use_raftstorage()
        site.start(f"backup:{backup}?demostorage=true")  # compiles the templates
        for path in paths:
            fetch(site.urls[0] + path, accept="text/html")
        site.stop()
        bucket._delay = DELAY_SECONDS

        def report(title: str, action, *arguments, **options) -> None:
            bucket.counts.clear()
            begun, before = time.monotonic(), bucket.requests
            action(*arguments, **options)
            seconds, megabytes = time.monotonic() - begun, bucket.counts["down"] / 1e6
            print(f"{title}: {seconds:.1f} s, {bucket.requests - before} requests, {megabytes:.0f} MB", flush=True)

        report("start and front page", site.start, "backup:s3://bucket/site?demostorage=true")
        for path in paths * 2:
            report(path, fetch, site.urls[0] + path, accept="text/html")


if __name__ == "__main__":
    commands = {"write": write_backup, "mirror": time_mirror, "reports": time_reports, "pages": time_pages}
    commands[sys.argv[1]](*sys.argv[2:])
