"""Helpers that build catalog commands, and apply commands to several databases."""

from __future__ import annotations

import itertools
from dataclasses import replace

from raftstorage.node.engine.addressing import command_prefix
from raftstorage.node.engine.databases import Databases
from raftstorage.node.engine.types import ApplyResult
from raftstorage.node.raft.membership import Membership
from raftstorage.node.raft.types import Entry, EntryKind
from raftstorage.proto import DATABASES_LEVEL
from raftstorage.proto import storage_pb2 as pb

from tests.support.engine_commands import entry

#: The data of a MEMBERSHIP entry that enables named databases.
LEVEL = replace(Membership.initial({1: "a:1"}), level=DATABASES_LEVEL).encode()

_ids = (number.to_bytes(16) for number in itertools.count(1))


def _serialize(command: pb.CatalogCommand) -> bytes:
    command.request_id = next(_ids)
    return pb.Command(catalog=command).SerializeToString()


def create(*names: str, if_missing: bool = False) -> bytes:
    change = pb.CatalogCommand.Create(names=names, ids=[next(_ids) for _ in names], if_missing=if_missing)
    return _serialize(pb.CatalogCommand(create=change))


def rename(name: str, new_name: str) -> bytes:
    return _serialize(pb.CatalogCommand(rename=pb.CatalogCommand.Rename(name=name, new_name=new_name)))


def drop(name: str, database_id: bytes = b"") -> bytes:
    return _serialize(pb.CatalogCommand(drop=pb.CatalogCommand.Drop(name=name, id=database_id)))


def set_quota(name: str, quota: int) -> bytes:
    return _serialize(pb.CatalogCommand(set_quota=pb.CatalogCommand.SetQuota(name=name, quota=quota)))


def set_upkeep(state: bytes) -> bytes:
    return _serialize(pb.CatalogCommand(upkeep=state))


def set_initial_restore(progress: int) -> bytes:
    return _serialize(pb.CatalogCommand(initial_restore=progress))


def to(number: int, commands: list[bytes]) -> list[bytes]:
    """Address the commands to a database."""
    return [command_prefix(number) + command for command in commands]


def apply(databases: Databases, *commands: bytes) -> list[ApplyResult]:
    """Apply the commands in one call. An empty command stands for a NOOP entry."""
    entries = [entry(index, command) for index, command in enumerate(commands, databases.applied_index + 1)]
    return [outcome for _, outcome in databases.apply(entries)]


def enable_databases(databases: Databases, level: int = DATABASES_LEVEL) -> Databases:
    membership = replace(Membership.decode(LEVEL), level=level).encode()
    databases.apply([Entry(1, databases.applied_index + 1, EntryKind.MEMBERSHIP, membership)])
    return databases
