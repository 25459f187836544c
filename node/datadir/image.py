"""Turns the store of a stopped private node into a base image, and an image into a new cluster's directory.

An image is the directory IMAGE_DIRECTORY inside a data directory. `ops/backups/images.py` keeps it in a backup.
"""

from __future__ import annotations

import secrets
from contextlib import closing
from pathlib import Path

from raftstorage.node.datadir.identity import NodeDirectory, NodeIdentity
from raftstorage.node.datadir.startup import open_durable_state
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.schema import LEADER_ID_KEY, MEMBERSHIP_KEY
from raftstorage.node.engine.store.kv import Change
from raftstorage.node.engine.store.rocksdb import open_store
from raftstorage.node.engine.types import EngineError
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import HardState
from raftstorage.node.snapshots.install import INITIAL_DATABASE, database_name, switch_database
from raftstorage.node.versions import VERSIONS
from raftstorage.proto.settings.images import IMAGE_DIRECTORY


def export_image(path: Path) -> None:
    """Make an image of the data directory `path`, which is unusable afterwards. Raises EngineError or OSError."""
    image = (path / INITIAL_DATABASE).rename(path / IMAGE_DIRECTORY)
    with closing(open_store(image, compacts=False)) as store:
        store.compact()  # otherwise every restored node would begin with this work
    for each in [image / "LOCK", *image.glob("LOG*")]:
        each.unlink()


def adopt_image(path: Path, min_segment_bytes: int) -> None:
    """Found a cluster of one node in `path`, and install the image there as a node installs a Raft snapshot.

    Raises EngineError if this release cannot use the image.
    """
    with closing(Databases(open_store(path / IMAGE_DIRECTORY, compacts=False, is_server=False))) as databases:
        _require_supported(databases)
        _renew_identities(databases)
        databases.flush()
        index, term = databases.applied_index, databases.applied_term
    with closing(NodeDirectory.open(path)) as directory:
        identity = directory.claim(NodeIdentity(secrets.token_hex(16), 1, {1: ""}))
        database = (path / IMAGE_DIRECTORY).rename(path / database_name(index, term))
        switch_database(path, database.name, index, term)
        with open_durable_state(
            directory, identity, min_segment_bytes=min_segment_bytes, is_server=False
        ) as state:
            state.wal.write(HardState(term, 0), ())


def _require_supported(databases: Databases) -> None:
    if not databases.membership:
        raise EngineError("the image has no data")
    if (level := Membership.decode(databases.membership).level) > VERSIONS.level:
        raise EngineError(f"a newer release has made the image, at feature level {level}")


def _renew_identities(databases: Databases) -> None:
    """Replace every id that the image's own node has chosen, so that no two restores share one.

    Without a stored membership, a node takes the members and the timeline from its new `node.json`.
    """
    changes: list[Change] = [("meta", MEMBERSHIP_KEY, None), ("meta", LEADER_ID_KEY, None)]
    changes += databases.catalog.replace_ids(lambda: secrets.token_bytes(16))
    databases.shared.store.write(changes)
    for engine in databases.engines.values():
        engine.state.store.write(engine.epochs.replace_ids(secrets.token_bytes))
