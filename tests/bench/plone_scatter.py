"""Measures which objects the transactions of a Plone site replace, as a model for `old_site_source.py`.

    python -m tests.bench.plone_scatter DIRECTORY [--documents 2000]

Unless DIRECTORY has a Data.fs, this creates a site, and adds the documents one by one through the REST API. After
each, it edits the title and the text of a random document. That needs Plone. The table covers the second half of
the transactions. An object's position is the share of all objects that were created before it.
"""

from __future__ import annotations

import random
from collections import Counter
from contextlib import closing
from pathlib import Path
from statistics import quantiles

from raftstorage.proto import MAX_PART_BYTES
from ZODB.FileStorage import FileIterator

from tests.bench import plone_site as site
from tests.bench.harness import heading, row, run

#: An object is hot if at least this share of the transactions writes it.
HOT_SHARE = 0.05


def edit_site(directory: Path, documents: int) -> None:
    site.start_plone(directory)
    site.build_site(directory, 1)
    rng = random.Random(3)
    with site.serve_from(site.open_site_file(directory, read_only=False)):
        for number in range(1, documents):
            site.request(site.folder_url(number), site.make_document(rng, f"d{number}"))
            fields = site.make_document(rng, "")
            edited = site.document_url(rng.randint(0, number))
            site.request(edited, {name: fields[name] for name in ("title", "text")}, "PATCH")


def print_scatter(path: Path) -> None:
    with closing(FileIterator(str(path))) as source:
        history = [{record.oid: len(record.data or b"") for record in each} for each in source]
    half = len(history) // 2
    writes = Counter(oid for sizes in history[half:] for oid in sizes)
    hot = {oid for oid, count in writes.items() if count >= HOT_SHARE * half}
    ranks: dict[bytes, int] = {}
    counts, positions = Counter[str](), []
    for number, sizes in enumerate(history):
        for oid in sizes if number >= half else ():
            if oid not in ranks:
                counts["Create an object"] += 1
            elif oid in hot:
                counts["Replace a hot object"] += 1
            else:
                counts["Replace another object"] += 1
                positions.append(ranks[oid] / len(ranks))
        if number >= half and sum(sizes.values()) > MAX_PART_BYTES:
            counts["Belong to a large transaction"] += len(sizes)
        for oid in sizes:
            ranks.setdefault(oid, len(ranks))
    heading("Records that", "Share")
    for name, count in sorted(counts.items()):
        row(name, f"{count / writes.total():.1%}")
    print(f"\nObjects: {len(ranks):,}, of which {len(hot):,} are hot")
    print(f"Records per transaction: {writes.total() / (len(history) - half):.0f}")
    print("Deciles of the other objects' positions:", *(f"{each:.3f}" for each in quantiles(positions, n=10)))


def main(directory: Path, documents: int = 2000) -> None:
    if not (directory / "Data.fs").exists():
        edit_site(directory, documents)
    print_scatter(directory / "Data.fs")


if __name__ == "__main__":
    run(main)
