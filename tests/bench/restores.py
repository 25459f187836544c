"""Restores of large sites into a directory: from the segments, from a base image, and with repozo.

    python -m tests.bench.restores DIRECTORY [--site NAME]... [--variant NAME]... [--rounds 3] [--scale 1]

`records` is a site of 2 million revisions with Plone's scattered edits, whose backup is a directory. `bucket` has
30,000 blobs, and its backup is in a mock bucket that is 30 ms away. `tiny` has 200 objects. DIRECTORY keeps the
sites and their backups for the next run.

The variants are `repozo`, `segments`, `image-1` and `image-10`. An image lacks that percentage of the history.
repozo's time includes its blobs, which it fetches from the bucket with the same client, 64 at a time. Each time
ends when the files are synced, and a new process has loaded the root object.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Annotated

import typer

from tests.bench.harness import heading, measure_alternately, row, run
from tests.bench.jobs import PROGRAMS, REPOZO_BACKUP, REPOZO_RESTORE, Command, format_spread
from tests.bench.old_site_source import prepare_site
from tests.support.images import save_earlier_image
from tests.support.mock_bucket import Bucket, serve_bucket

#: The objects, the blobs and the edit interval of each site.
SITES = {"tiny": (200, 1, 1), "records": (142_000, 710, 1), "bucket": (600_000, 30_000, 0)}
#: The subdirectory of a site that each variant restores.
BACKUPS = {"repozo": "repozo", "segments": "backup", "image-1": "image-1", "image-10": "image-10"}
DELAY_SECONDS = 0.03
TOOL = (sys.executable, "-P", "-m", "raftstorage.ops.cli")
LOAD_ROOT = """import sys
from raftstorage.client import ClientStorage
storage = ClientStorage(f"embedded:{sys.argv[1]}")
storage.load(bytes(8))
storage.close()
"""
LOAD_ROOT_OF_FILE = """import sys
from ZODB.FileStorage import FileStorage
storage = FileStorage(f"{sys.argv[1]}/Data.fs", blob_dir=f"{sys.argv[1]}/blobs")
storage.load(bytes(8))
storage.close()
"""
FETCH_FILES = """import pathlib, sys
from raftstorage.client.backup.stores import BucketStore
from raftstorage.proto.stores.window import RequestWindow
store = BucketStore("s3://bucket")
def fetch(file):
    path = pathlib.Path(sys.argv[1], file.name.removeprefix("repozo/"))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"".join(store.stream(file.name)))
with RequestWindow() as window:
    list(window.map(fetch, store.files("repozo/")))
"""


def call(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode and "import" not in command:  # an import reports the few blobs that the site has lost
        raise RuntimeError(f"{command} has failed:\n{done.stderr}")
    return done.stderr


def prepare_backups(site: Path, objects: int, blobs: int, edit_interval: int) -> None:
    if (site / "image-10/images/IMAGE.json").exists():
        return
    shutil.rmtree(site, ignore_errors=True)
    prepare_site(site, objects, blobs, edit_interval)
    (site / "repozo").mkdir()
    call("sh", "-c", REPOZO_BACKUP, PROGRAMS / "repozo", site, site / "repozo")
    node = f"--cluster=embedded:{site}/node"
    call(*TOOL, "import", site / "Data.fs", "--blob-dir", site / "blobs", "--no-verify", node)
    call(*TOOL, "backup", site / "backup", node)
    shutil.rmtree(site / "node")
    for percent in (1, 10):
        copy = shutil.copytree(site / "backup", site / f"image-{percent}", copy_function=os.link)
        save_earlier_image(str(copy), percent / 100)


def list_files(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if path.is_file())


@contextmanager
def locate_backups(site: Path, variants: list[str]) -> Iterator[str]:
    """Yield the location that has the subdirectories of `BACKUPS`."""
    if site.name != "bucket":
        yield str(site)
        return
    bucket, contents = Bucket(DELAY_SECONDS), dict[int, bytes]()
    for path in (path for variant in variants for path in list_files(site / BACKUPS[variant])):
        found = path.stat()
        data = contents[found.st_ino] = contents.get(found.st_ino) or path.read_bytes()
        bucket.put(str(path.relative_to(site)), data, found.st_mtime)
    with serve_bucket(bucket) as variables:
        os.environ.update(variables)
        yield "s3://bucket"


def list_commands(variant: str, location: str, target: Path) -> list[Command]:
    if variant != "repozo":
        restore = [*TOOL, "restore", f"{location}/{BACKUPS[variant]}", "--dir", target]
        return [restore, [sys.executable, "-P", "-c", LOAD_ROOT, target]]
    commands: list[Command] = [["sh", "-c", REPOZO_RESTORE, PROGRAMS / "repozo", f"{location}/repozo", target]]
    if location.startswith("s3:"):
        in_place = ["sh", "-c", '"$0" -R -r "$1" -o "$1/Data.fs" && sync -f "$1"', PROGRAMS / "repozo", target]
        commands = [[sys.executable, "-P", "-c", FETCH_FILES, target], in_place]
    return [*commands, [sys.executable, "-P", "-c", LOAD_ROOT_OF_FILE, target]]


def measure_restore(variant: str, location: str, target: Path) -> float:
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir()
    os.sync()
    begun = time.monotonic()
    output = "".join(call(*command) for command in list_commands(variant, location, target))
    seconds = time.monotonic() - begun
    if variant.startswith("image") and "from the segments" in output:
        raise RuntimeError(output)
    shutil.rmtree(target)
    return seconds


def main(
    directory: Path,
    site: Annotated[list[str] | None, typer.Option(help="A site to restore. Default: all.")] = None,
    variant: Annotated[list[str] | None, typer.Option(help="A variant to measure. Default: all.")] = None,
    rounds: int = 3,
    scale: Annotated[float, typer.Option(help="Multiplies the sizes of new sites.")] = 1.0,
) -> None:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ.setdefault("PYTHONPYCACHEPREFIX", str(directory.absolute() / "bytecode"))
    variants = variant or list(BACKUPS)
    heading("Restore", "Elapsed, s", "Relative to the first", "Backup, MB")
    for name in site or SITES:
        objects, blobs, edit_interval = SITES[name]
        path = directory.absolute() / name
        prepare_backups(path, max(200, int(objects * scale)), max(1, int(blobs * scale)), edit_interval)
        with locate_backups(path, variants) as location:
            measure = partial(measure_restore, location=location, target=path / "restored")
            results = measure_alternately({each: each for each in variants}, measure, rounds)
        for each, seconds in results.items():
            megabytes = sum(file.stat().st_size for file in list_files(path / BACKUPS[each])) / 1e6
            ratio = median(seconds) / median(results[variants[0]])
            row(f"{name}, {each}", format_spread(seconds, 2), f"{ratio:.2f}", megabytes)


if __name__ == "__main__":
    run(main)
