"""Every operation that deletes, overwrites, copies or promotes, in every unusual state.

The rows are in operations.py, and the columns in states.py. A cell has one character for each database on which
the operation works, or one for all of them:

    +  right: the operation has done its work
    -  refused: the exit status is not 0, and neither the database nor its backup has changed
    s  saved: the exit status is not 0, and the backup has gained transactions but has lost nothing
    =  repeated: the exit status is not 0, and the work of the first run is intact

In every cell, each point in time that the backup can read must be a state that the database had. A command
that fails is run again, and must report the problem again.
"""

from __future__ import annotations

import os
import re
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import typer
from raftstorage.ops.backups import cleanup
from raftstorage.ops.backups.verify import verify
from raftstorage.ops.cli import app

from tests.unit.ops.backups.object_store import ObjectStore
from tests.unit.ops.backups.real_stores import seaweedfs
from tests.unit.ops.safety.operations import OPERATIONS
from tests.unit.ops.safety.states import STATES
from tests.unit.ops.safety.world import NAMES, World

TABLE = """
                       | ordinary filling copying inherited diverged in-place secondary corrupt packed missing damaged lost locked leader ahead behind reused failover encrypted repeated node-clock store-clock
backup make            | +        +       +       +         +-       +        +         +       +      +       +s      +    +      +      +     +      +      +-       +         +        +          +
backup make --keep     | +        +       +       +         s-       +        +         +       +      +       +s      +    +      +      +     +      +      s-       +         +        +          +
backup prune           | +        +       +       +         +        +        +         -       -      +-      +-      +    +      +      +     +      +      +        +         +        +          +
backup prune --keep=7d | +        +       +       +         +        +        +         -       -      +-      +-      +    +      +      +     +      +      +        +         +        +          +
backup try             | +        +       +       +         +        +        +         -       -      -       -       +    +      +      +     +      +      +        +         +        +          +
unsubscribe            | +        +       +       -         +        +        -         +       +      +       +       +    +      +      +     +      +      -        +         =        +          +
restore --dir          | +        +       +       +         +        +        +         -       -      -       -       +    +      +      +     +      +      +        +         =        +          +
restore --all          | +        +       +       +         +        +        +         -       -      +-      +-      +    +      +      +     +      +      +        +         +        +          +
follow                 | +        +       +       +         +        +        +         -       -      -       -       +    +      +      +     +      +      +        +         +        +          +
import                 | +        +       +       +         +        +        +         -       -      -       -       +    +      +      +     +      +      +        +         +        +          +
import --cluster       | -        -       -       -         -        -        -         -       -      -       -       -    -      -      -     -      -      -        -         -        -          -
export                 | +        -       +       +         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         +        +          +
recover                | +        +       +       +         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         +        +          +
restore --in-place     | +        -       -       -         +        +        -         -       -      +       -       +    +      +      +     +      +      +        +         +        +          +
revert                 | +        -       -       -         +        +        -         -       -      -       -       +    +      +      +     +      +      +        +         +        +          +
undo                   | +        -       -       -         +        +        -         +       +      +       +       +    +      +      +     +      +      +        +         =        +          +
shell                  | +        +       +       +         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         +        +          +
shell --read-only      | +        +       +       +         +        +        +         -       -      +       -       +    +      +      +     +      +      +        +         +        +          +
pack                   | +        -       -       -         +        +        -         +       +      +       +       +    +      +      -     +      +      +        +         +        +          +
pack --days=7          | +        -       -       -         +        +        -         +       +      +       +       +    +      +      -     +      +      +        +         +        +          +
pack --no-collect      | +        +       +       -         +        +        -         +       +      +       +       +    +      +      -     +      +      +        +         +        +          +
pack --scheduled       | +        +       +       +         +        +        +         +       +      +       +       +    +      +      -     +      +      +        +         +        +          +
database drop          | +        +       +       +         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         =        +          +
erase                  | +        +       +       +         +        +        +         +       -      +       -       +    +      -      +     +      +      +        +         +        +          +
end-copy               | +        -       +       +         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         +        +          +
promote                | +        -       -       -         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         =        +          +
promote --force        | +        -       -       -         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         =        +          +
promote --all          | +        -       -       -         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         =        +          +
blobs offload          | +        +       +       +         +        +        +         +       +      +       +       +    -      +      +     +      +      +        +         +        +          +
blobs repair           | +        +       +       +         +        +        +         -       -      -       -       +    +      +      +     +      +      +        +         +        +          +
blobs adopt            | +        +       +       +         +        +        +         +       +      +       +       +    +      +      +     +      +      +        +         +        +          +
"""  # noqa: E501
#: The cells that run without --thorough.
QUICK = {
    ("backup make", "corrupt"),
    ("backup make", "packed"),
    ("backup make --keep", "damaged"),
    ("backup make --keep", "lost"),
    ("backup prune", "packed"),
    ("backup prune", "missing"),
    ("unsubscribe", "ordinary"),
    ("restore --all", "missing"),
    ("restore --in-place", "secondary"),
    ("restore --in-place", "filling"),
    ("revert", "filling"),
    ("export", "filling"),
    ("pack", "filling"),
    ("promote --force", "inherited"),
    ("blobs adopt", "locked"),
    ("promote --all", "filling"),
    ("shell --read-only", "reused"),
}
#: The commands that are not in the table, by reason. A group's name stands for all its commands.
EXEMPT = {
    "only read": "status, top, verify, browse, log, show, backup list, backup verify, blobs verify, database list",
    "write only a cache, which tests/unit/ops/mirror checks": "mirror",
    "change only which cluster may continue a backup": "backup adopt",
    "change settings, not data": "database create, database quota, database rename, keep-garbage, clients",
    "delete nothing, but let later packs and prunes continue": "confirm-time",
    "make the ordinary commits of the user's code": "migrate",
    "run nodes or change the membership, which the simulator covers": "serve, up, member, transfer-leader",
    "use their own data": "demo, drill, bench",
    "manage keys": "certs, backup keygen",
}


def read_table():
    header, *rows = (line.split("|") for line in TABLE.strip("\n").splitlines())
    return {
        (row.strip(), state): outcome
        for row, cells in rows
        for state, outcome in zip(header[1].split(), cells.split(), strict=True)
    }


def list_commands(command, words=()):
    if not hasattr(command, "list_commands"):
        yield " ".join(words)
        return
    context = command.make_context("raftstorage", [], resilient_parsing=True)
    for name in command.list_commands(context):
        yield from list_commands(command.get_command(context, name), (*words, name))


def test_the_table_has_every_command_and_every_state():
    assert read_table().keys() == {(row, state) for row in OPERATIONS for state in STATES}
    assert read_table().keys() >= QUICK
    exempt = {name for names in EXEMPT.values() for name in names.split(", ")}
    commands = {
        each if each in exempt or each.split()[0] not in exempt else each.split()[0]
        for each in list_commands(typer.main.get_command(app))
    }
    assert commands - exempt == {each.command for each in OPERATIONS.values()}, "add the command to the table"
    assert exempt <= commands


def test_one_function_deletes_the_files_of_a_backup():
    sources = Path(cleanup.__file__).parent.glob("*.py")
    calls = [path.name for path in sources for _ in re.findall(r"store\.remove\(", path.read_text())]
    assert sorted(calls) == ["cleanup.py", "images.py"]  # an image is only a cache


@pytest.fixture(scope="module")
def moto():
    """A mock of S3 behind a proxy, its bucket, and the environment for it."""
    with closing(ObjectStore()) as proxy:
        proxy.make_bucket("table")
        keys = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_REGION": "us-east-1"}
        yield proxy, "s3://table", keys | {"AWS_EC2_METADATA_DISABLED": "true"}


@pytest.fixture(scope="module")
def weed(tmp_path_factory):
    """The same with a real S3 server."""
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as (bucket, environment):
        server = urlsplit(environment["AWS_ENDPOINT_URL"])
        with closing(ObjectStore(behind=(server.hostname, server.port))) as proxy:
            yield proxy, bucket, environment


def list_cells():
    for (row, state), outcome in read_table().items():
        if not STATES[state].needs_bucket:
            stores = ["directory", "weed"] if state in ("ordinary", "packed") else ["directory"]
        else:
            stores = ["moto", "weed"]
        for store in stores if OPERATIONS[row].uses_stores else stores[:1]:
            marks = () if (row, state) in QUICK and store != "weed" else pytest.mark.thorough
            yield pytest.param(row, state, outcome, store, marks=marks, id=f"{row}-{state}-{store}")


@pytest.fixture
def world(store, request, tmp_path, monkeypatch, small_trust_store):
    stores, proxy = str(tmp_path), None
    if store != "directory":
        proxy, bucket, environment = request.getfixturevalue(store)
        for name in [name for name in os.environ if "AWS_" in name]:
            monkeypatch.delenv(name)
        for name, value in (environment | {"AWS_ENDPOINT_URL": proxy.url}).items():
            monkeypatch.setenv(name, value)
        stores, proxy.choose_fault = f"{bucket}/{os.urandom(8).hex()}", lambda request: None
    with World(tmp_path, stores, proxy) as world:
        yield world


@pytest.mark.integration
@pytest.mark.parametrize(("row", "state", "outcome", "store"), list(list_cells()))
def test_cell(world, row, state, outcome, monkeypatch):
    world.start(STATES[state].nodes, STATES[state].set_up)
    world.operation = operation = OPERATIONS[row](world)
    next(steps := STATES[state].enter(world))
    operation.prepare()
    with suppress(StopIteration):
        next(steps)
    fault = world.proxy and world.proxy.choose_fault
    if world.proxy:
        world.proxy.choose_fault = lambda request: None
    before = {name: (world.describe(name), world.restorable(name), world.backup_files(name)) for name in NAMES}

    with monkeypatch.context() as patch:
        patch.setattr(cleanup, "GRACE_SECONDS", 0.0)  # the superseded files are due for deletion
        if world.proxy:
            patch.setattr(world.proxy, "choose_fault", fault)
        status, output = operation.run()
        if STATES[state].repeats and status == 0 and outcome != "-":
            status, output = operation.run()
        elif status:
            repeated_status, repeated_output = operation.run()
            assert repeated_status, f"only the first run has failed:\n{output}\n{repeated_output}"
            assert outcome != "=", output

    assert (status == 0) == (set(outcome) == {"+"}), output
    expected = dict(zip(operation.names, outcome * (len(operation.names) // len(outcome)), strict=True))
    for name, (description, restorable, files) in before.items():
        if expected.get(name) in ("+", "="):
            operation.check_done(name)
        elif expected.get(name) == "-":
            assert world.describe(name) == description, output
            operation.check_refused(name)
        elif expected.get(name) == "s":
            assert world.archive(name).manifest.last == world.status(name).last_tid
        if not (operation.drops_points and expected.get(name) == "+"):
            assert world.restorable(name) >= restorable
        if not files <= world.backup_files(name):
            assert verify(world.archive(name)) == [], "files were deleted from a damaged backup"
