"""Erases one of two Plone sites, and one person from the other, while its editors save.

PLONE/bin/python -m tests.campaigns.plone.erasure DIRECTORY
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import typer
from raftstorage.ops.local import LocalCluster

from tests.campaigns.plone.editors import Editors, Item, encode_fields
from tests.campaigns.plone.site import Site, fetch
from tests.support.canaries import embed, find_canaries, new_canary

SAVES = 6
STORAGE = "<filestorage>\npath {var}/Data.fs\n</filestorage>"


def run_command(*words: str) -> None:
    print("$ raftstorage", *words, flush=True)
    subprocess.run([sys.executable, "-m", "raftstorage", *words], check=True)


def start_site(resources: ExitStack, directory: Path, uri: str) -> str:
    """Create and start a site, and return its URL."""
    site = resources.enter_context(Site(directory, instances=["instance"]))
    site.generate(STORAGE)
    site.use_raftstorage()
    with mock.patch.dict(os.environ, RAFTSTORAGE_URI=uri):
        site.create()
    site.start(uri)
    return site.urls[0]


def add_person(url: str, name: str, rng: random.Random) -> set[bytes]:
    """Add an account, a small file and a large file, and return their canaries."""
    canaries = [new_canary(rng) for _ in range(3)]
    account = {"username": name, "password": "a long password", "email": f"{name}@example.org"}
    fetch(f"{url}/@users", "POST", account | {"fullname": canaries[0].decode()})
    for canary, size in zip(canaries[1:], (2_000, 900_000), strict=True):
        item = Item("File", "A scan", embed(canary, size, rng))
        fetch(url, "POST", {"@type": "File", "id": f"{name}-{size}", **encode_fields(item)})
    return set(canaries)


def delete_person(url: str, name: str) -> None:
    for path in (f"{name}-2000", f"{name}-900000", f"@users/{name}"):
        fetch(f"{url}/{path}", "DELETE")


def main(directory: Path, seed: int = 1) -> None:
    rng, directory = random.Random(seed), directory.resolve()
    with LocalCluster(3, directory / "cluster") as cluster, ExitStack() as town, ExitStack() as shop:
        run_command("database", "create", "town", "shop", "--cluster", cluster.addresses)
        town_url = start_site(town, directory / "town", f"raftstorage://{cluster.addresses}/town")
        shop_url = start_site(shop, directory / "shop", f"raftstorage://{cluster.addresses}/shop")
        editors = Editors([town_url] * 2, seed)
        editors.create_folder()
        with editors.editing():
            kept = add_person(town_url, "alice", rng)
            removed = add_person(town_url, "bob", rng) | add_person(shop_url, "carol", rng)
            editors.wait_for_saves(SAVES)
            shop.close()
            run_command("database", "drop", "shop", "--yes", "--force", "--cluster", cluster.addresses)
            delete_person(town_url, "bob")
            run_command("pack", "--days=0", "--collect-in=town", "--cluster", f"{cluster.addresses}/town")
            editors.wait_for_saves(SAVES)
            before = len(editors.saves)
            run_command("erase", "--cluster", cluster.addresses)
            print(f"{len(editors.saves) - before} saves during the erasure", flush=True)
        editors.check_site()
        for i in cluster.members:
            found = find_canaries(cluster.node_directory(i))
            assert {canary: found[canary] for canary in removed & found.keys()} == {}
            assert kept <= found.keys()
        print(
            f"no node has any of {len(removed)} removed canaries, and all {len(editors.items)} items are as saved"
        )


if __name__ == "__main__":
    typer.run(main)
