"""Compares each report of ops/plone/reports.sql with Plone's own answer, after random edits, moves and deletions.

    PLONE/bin/python -m tests.campaigns.plone.reports DIRECTORY [SEED]

The extra `mirror` must be installed. DIRECTORY must be new, and keeps the database, the answers and the mirror.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing
from pathlib import Path

from tests.campaigns.plone.agency import STORAGE, run_script
from tests.campaigns.plone.site import Site
from tests.support.mirrors import open_reports, update_mirror


def check_reports(target: Path, answers: dict) -> None:
    items = answers["items"]

    def compare(query: str, expected: list[tuple]) -> None:
        found = sorted(reports.execute(query))
        assert found and found == sorted(expected), (query, set(found) - set(expected), set(expected) - set(found))
        print(f"{len(found)} rows are equal: {query}")

    def list_values(key: str) -> list[tuple]:
        return [(path, item[key]) for path, item in items.items() if item[key]]

    def list_members(key: str) -> list[tuple]:
        return [(path, member) for path, members in list_values(key) for member in members]

    with closing(open_reports(target)) as reports:
        compare(
            "SELECT path, type, review_state, editor FROM plone_items WHERE path != '/Plone'",
            [(path, item["type"], item["review_state"], item["editor"]) for path, item in items.items()],
        )
        blobs = "SELECT path, blob_size FROM plone_space WHERE blob_size AND kind = "
        compare(f"{blobs} 'content'", list_values("blob_size"))
        compare(f"{blobs} 'versions'", list_values("old_blob_size"))
        compare("SELECT path, uid FROM plone_broken_links", list_members("broken_links"))
        compare("SELECT path, target FROM plone_broken_relations", list_members("broken_relations"))
        compare(
            "SELECT path, unixepoch(state->'start'->>'@dt') FROM plone_items JOIN objects USING (oid) "
            "WHERE type = 'Event'",
            list_values("start"),
        )
        owners = dict(reports.execute("SELECT oid, path FROM plone_owners"))
        parts = [*list_members("oids"), *answers["tools"].items()]
        assert not (wrong := [(path, owners.get(oid)) for path, oid in parts if owners.get(oid) != path]), wrong
        unowned = "SELECT count(*) FROM reachable WHERE oid NOT IN (SELECT oid FROM plone_owners)"
        assert reports.execute(unowned).fetchone() == (1,)  # the root
        print(f"{len(parts)} objects have their paths, and all {len(owners)} have an owner")


def main(directory: Path, seed: str = "1") -> None:
    directory.mkdir()
    uri, answers, target = f"embedded:{directory}/data", directory / "answers.json", directory / "site.sqlite"
    os.environ.update(RAFTSTORAGE_URI=uri, SEED=seed, ANSWERS=str(answers))
    site = Site(directory, instances=["instance"])
    site.generate(STORAGE)
    site.use_raftstorage()
    site.create()
    run_script(directory / "instance", uri, Path(__file__).with_name("reports_site.py").read_text())
    assert update_mirror(uri, str(target)).errors == 0
    check_reports(target, json.loads(answers.read_text()))


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute(), *sys.argv[2:])
