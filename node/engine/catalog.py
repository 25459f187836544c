"""The catalog: the replicated list of databases, and the commands that create, rename and drop them.

The catalog is stored in the `meta` family of the default database:

    "catalog:row:" + number         -> slot, id and name of a database. The default database has a row only if it
                                       has a second name
    "catalog:quota:" + number       -> the quota of a database, if it has one
    "catalog:last"                  -> the number of the latest database that was created
    "catalog:request:" + log index  -> the request id of a recent change
    "catalog:upkeep"                -> the state of the upkeep jobs, if any job is configured
    "catalog:restore"               -> the InitialRestore, once it has started
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

from raftstorage.node.engine.schema import seal, unseal
from raftstorage.node.engine.state import SharedState
from raftstorage.node.engine.store.kv import Change, KeySpace, scan_prefix
from raftstorage.node.engine.store.slots import SLOT_COUNT
from raftstorage.proto import INITIAL_RESTORE_LEVEL, NAME_RECORDS_LEVEL, QUOTAS_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.databases import DEFAULT_DATABASE, MAX_NAME_CHARS, check_name, is_default_name

#: Maximum number of named databases in a cluster.
MAX_DATABASES = 1000
#: Number of changes whose request ids are remembered, to detect retries.
MAX_REQUEST_IDS = 1000

_PREFIX = b"catalog:"
_ROW_KEY, _LAST_NUMBER_KEY, _REQUEST_KEY = _PREFIX + b"row:", _PREFIX + b"last", _PREFIX + b"request:"
_QUOTA_KEY, _UPKEEP_KEY = _PREFIX + b"quota:", _PREFIX + b"upkeep"
_RESTORE_KEY, _NAMING_KEY = _PREFIX + b"restore", _PREFIX + b"naming:"
_ROW, _NAMING = struct.Struct(">H16s"), struct.Struct(">Qd")


class CatalogError(Exception):
    """A catalog change is refused. The message says why, and is the same on every node."""


class InvalidChange(CatalogError):
    """The command is malformed, or has an invalid name."""


class NoSuchDatabase(CatalogError):
    """No database has the name."""


class DatabaseExists(CatalogError):
    """Another database has the name."""


@dataclass(frozen=True, slots=True)
class DatabaseRow:
    """One database in the catalog.

    Attributes:
        number: Identifies the database in the log, and is never reused. The default database has number 0.
        name: The current name. The default database also always has the name DEFAULT_DATABASE.
        id: 16 random bytes that identify the database among all clusters. Empty for the default database.
        slot: The database's key prefix, which a later database may reuse. None for the default database.
        quota: The limit of the database's size in bytes, or 0 if there is none.
        renames: The number of the database's renames since the cluster has had NAME_RECORDS_LEVEL.
        named_at: The leader's clock at the latest rename, or at the database's creation. 0 if that is unknown.
    """

    number: int
    name: str
    id: bytes = b""
    slot: int | None = None
    quota: int = 0
    renames: int = 0
    named_at: float = 0.0


_DEFAULT_ROW = DatabaseRow(0, DEFAULT_DATABASE)


class Catalog:
    """Checks and applies catalog commands. Store changes are collected in a list; `rows` changes immediately."""

    #: Tests lower this limit, so that slots are reused.
    slot_count = SLOT_COUNT

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        #: All databases by number, in ascending order. Other threads read the dictionary, so it is never modified.
        self.rows: dict[int, DatabaseRow] = {}
        #: A serialized `UpkeepState`, which only `node.upkeep` interprets.
        self.upkeep = b""
        self.initial_restore: int = pb.RESTORE_NOT_STARTED
        self._by_name: dict[str, DatabaseRow] = {}
        self._last_number = 0
        self._request_keys: dict[bytes, bytes] = {}  # The key of each remembered request id, oldest first.

    def reload(self) -> None:
        """Load the catalog from a newly opened store."""
        rows, quotas, namings = {0: _DEFAULT_ROW}, {}, {}
        self._last_number, self._request_keys, self.upkeep = 0, {}, b""
        self.initial_restore = pb.RESTORE_NOT_STARTED
        for key, sealed in scan_catalog_items(self._shared.store):
            value = unseal("meta", key, sealed)
            if key.startswith(_ROW_KEY):
                number, name = int.from_bytes(key[len(_ROW_KEY) :]), value[_ROW.size :].decode()
                slot, database_id = _ROW.unpack_from(value)
                rows[number] = DatabaseRow(number, name, database_id, slot) if number else DatabaseRow(0, name)
            elif key.startswith(_QUOTA_KEY):
                quotas[int.from_bytes(key[len(_QUOTA_KEY) :])] = int.from_bytes(value)
            elif key.startswith(_NAMING_KEY):
                namings[int.from_bytes(key[len(_NAMING_KEY) :])] = _NAMING.unpack(value)
            elif key.startswith(_REQUEST_KEY):
                self._request_keys[value] = key
            elif key == _UPKEEP_KEY:
                self.upkeep = value
            elif key == _RESTORE_KEY:
                self.initial_restore = int.from_bytes(value)
            else:
                self._last_number = int.from_bytes(value)
        for number, (renames, named_at) in namings.items():
            rows[number] = replace(rows[number], renames=renames, named_at=named_at)
        self._set_rows({number: replace(row, quota=quotas.get(number, 0)) for number, row in rows.items()})

    def _set_rows(self, rows: dict[int, DatabaseRow]) -> None:
        self.rows, self._by_name = rows, {row.name: row for row in rows.values()}

    @property
    def has_named_databases(self) -> bool:
        """Whether there is a database other than the default database."""
        return len(self.rows) > 1

    @property
    def has_had_named_databases(self) -> bool:
        """Whether a named database was ever created, even if it has been dropped since."""
        return self._last_number > 0

    def find(self, name: str) -> DatabaseRow | None:
        """Return the database that has this name, or None. An empty name means the default database."""
        return self.rows[0] if is_default_name(name) else self._by_name.get(name)

    def is_repeated(self, request_id: bytes) -> bool:
        """Return whether a recent command with this request id has taken effect."""
        return request_id in self._request_keys

    def has_request_with_prefix(self, prefix: bytes) -> bool:
        """Return whether a recent command has a request id that starts with `prefix`. Thread-safe."""
        return any(each.startswith(prefix) for each in list(self._request_keys))

    def check(self, command: pb.CatalogCommand) -> None:
        """Raise CatalogError if the command would be refused now. This changes nothing."""
        self._rows_after(command)

    def apply(self, index: int, command: pb.CatalogCommand, changes: list[Change]) -> None:
        """Make the change to the catalog. Raises CatalogError, without changing anything, if it is refused."""
        rows = self._rows_after(command)
        if self._shared.supports_level(NAME_RECORDS_LEVEL):
            rows = self._record_names(rows, command.time, changes)
        changes += [("meta", _row_key(number), None) for number in self.rows if number not in rows]
        for number, row in rows.items():
            if row != self.rows.get(number):
                changes.append(("meta", _row_key(number), None if row == _DEFAULT_ROW else _seal_row(row)))
        for number in self.rows | rows:
            if (quota := rows.get(number, _DEFAULT_ROW).quota) != self.rows.get(number, _DEFAULT_ROW).quota:
                changes.append(
                    ("meta", _QUOTA_KEY + number.to_bytes(8), seal(quota.to_bytes(8)) if quota else None)
                )
        self._set_rows(rows)
        if command.initial_restore > self.initial_restore:
            self.initial_restore = command.initial_restore
            changes.append(("meta", _RESTORE_KEY, seal(self.initial_restore.to_bytes(1))))
        if max(rows) > self._last_number:
            self._last_number = max(rows)
            changes.append(("meta", _LAST_NUMBER_KEY, seal(self._last_number.to_bytes(8))))
        key = self._request_keys[command.request_id] = _REQUEST_KEY + index.to_bytes(8)
        changes.append(("meta", key, seal(command.request_id)))
        if len(self._request_keys) > MAX_REQUEST_IDS:
            changes.append(("meta", self._request_keys.pop(next(iter(self._request_keys))), None))

    def _record_names(
        self, rows: dict[int, DatabaseRow], time: float, changes: list[Change]
    ) -> dict[int, DatabaseRow]:
        """Return `rows` with a record of each new name, by which a backup knows a name's owner between runs."""
        changes += [("meta", _NAMING_KEY + number.to_bytes(8), None) for number in self.rows if number not in rows]
        recorded = dict(rows)
        for number, row in rows.items():
            if (old := self.rows.get(number)) is None or old.name != row.name:
                renames = 0 if old is None else old.renames + 1
                recorded[number] = replace(row, renames=renames, named_at=time)
                changes.append(("meta", _NAMING_KEY + number.to_bytes(8), seal(_NAMING.pack(renames, time))))
        return recorded

    def replace_ids(self, create_id: Callable[[], bytes]) -> list[Change]:
        """Return the changes that give each named database a new id. Open the store again after writing them."""
        return [
            ("meta", _row_key(number), _seal_row(replace(row, id=create_id())))
            for number, row in self.rows.items()
            if number
        ]

    def replace_upkeep(self, state: bytes) -> list[Change]:
        """Replace the state of the upkeep jobs, and return the changes to the store."""
        self.upkeep = state
        return [("meta", _UPKEEP_KEY, seal(state) if state else None)]

    def _rows_after(self, command: pb.CatalogCommand) -> dict[int, DatabaseRow]:
        """Return the rows that result from the command. Raises CatalogError if it is refused."""
        if len(command.request_id) != 16:
            raise InvalidChange("invalid request: the request id must have 16 bytes")
        match command.WhichOneof("change"):
            case "create":
                return self._rows_after_create(command.create)
            case "rename":
                return self._rows_after_rename(command.rename)
            case "drop":
                return self._rows_after_drop(command.drop)
            case "set_quota" if self._shared.supports_level(QUOTAS_LEVEL):
                return self._rows_after_set_quota(command.set_quota)
            case "initial_restore" if self._shared.supports_level(INITIAL_RESTORE_LEVEL):
                if command.initial_restore in (pb.RESTORE_STARTED, pb.RESTORE_COMPLETE):
                    return self.rows
        raise InvalidChange("unknown catalog change: this version does not support it")

    def _rows_after_create(self, create: pb.CatalogCommand.Create) -> dict[int, DatabaseRow]:
        if not 0 < len(create.names) <= MAX_DATABASES:
            raise InvalidChange(f"cannot create {len(create.names)} databases: give 1 to {MAX_DATABASES} names")
        ids = {*create.ids} - {row.id for row in self.rows.values()}
        if not len(create.names) == len(create.ids) == len(ids) or {len(each) for each in ids} != {16}:
            raise InvalidChange("invalid request: each new database needs its own id of 16 bytes")
        new: dict[str, bytes] = {}
        for name, database_id in zip(create.names, create.ids, strict=True):
            _require_valid_name(name)
            if self.find(name) is None and name not in new:
                new[name] = database_id
            elif not create.if_missing:
                raise DatabaseExists(f"cannot create database {name!r}: the name is in use")
        if len(self.rows) - 1 + len(new) > min(MAX_DATABASES, self.slot_count):
            raise CatalogError(
                f"cannot create {len(new)} more databases: the cluster has {len(self.rows) - 1}, and the limit is "
                f"{MAX_DATABASES}. Drop databases, or use another cluster"
            )
        quota = create.quota if self._shared.supports_level(QUOTAS_LEVEL) else 0
        rows, used = dict(self.rows), {row.slot for row in self.rows.values()}
        for number, (name, database_id) in enumerate(new.items(), self._next_number()):
            # Slots are assigned in rotation, so that a new database does not have to skip recently deleted keys.
            slot = (number - 1) % self.slot_count
            while slot in used:
                slot = (slot + 1) % self.slot_count
            used.add(slot)
            rows[number] = DatabaseRow(number, name, database_id, slot, quota)
        return rows

    def _next_number(self) -> int:
        """Return a number that was never used, so that a late entry for a dropped database reaches no other."""
        return self._last_number + 1

    def _rows_after_rename(self, rename: pb.CatalogCommand.Rename) -> dict[int, DatabaseRow]:
        row = self._require(rename.name, "rename")
        _require_valid_name(rename.new_name)
        if self.find(rename.new_name) not in (None, row):
            raise DatabaseExists(f"cannot rename database {rename.name!r}: the name {rename.new_name!r} is in use")
        return self.rows | {row.number: replace(row, name=rename.new_name)}

    def _rows_after_drop(self, drop: pb.CatalogCommand.Drop) -> dict[int, DatabaseRow]:
        row = self._require(drop.name, "drop")
        if not row.number:
            raise CatalogError(f"cannot drop database {row.name!r}: it is the default database")
        if drop.id not in (b"", row.id):
            raise CatalogError(f"cannot drop database {row.name!r}: the name now belongs to another database")
        return {number: each for number, each in self.rows.items() if number != row.number}

    def _rows_after_set_quota(self, change: pb.CatalogCommand.SetQuota) -> dict[int, DatabaseRow]:
        row = self._require(change.name, "set a quota for")
        if not row.number:
            raise CatalogError(
                f"cannot set a quota for database {row.name!r}: the size of the default database is only an "
                "estimate. Use a named database"
            )
        return self.rows | {row.number: replace(row, quota=change.quota)}

    def _require(self, name: str, action: str) -> DatabaseRow:
        row = self.find(name)
        if row is None:
            raise NoSuchDatabase(
                f"cannot {action} database {name[: MAX_NAME_CHARS + 1]!r}: there is no database of that name"
            )
        return row


def _require_valid_name(name: str) -> None:
    try:
        check_name(name)
    except ValueError as error:
        raise InvalidChange(str(error)) from None


def _row_key(number: int) -> bytes:
    return _ROW_KEY + number.to_bytes(8)


def _seal_row(row: DatabaseRow) -> bytes:
    return seal(_ROW.pack(row.slot or 0, row.id) + row.name.encode())


def read_names(read_meta: Callable[[bytes], Mapping[bytes, bytes] | None]) -> dict[str, int]:
    """Return the database numbers by name. `read_meta` returns the `meta` items that have a key prefix."""
    return {DEFAULT_DATABASE: 0} | {
        unseal("meta", key, sealed)[_ROW.size :].decode(): int.from_bytes(key[len(_ROW_KEY) :])
        for key, sealed in (read_meta(_ROW_KEY) or {}).items()
    }


def scan_catalog_items(store: KeySpace) -> Iterator[tuple[bytes, bytes]]:
    """Yield all keys and values that this module stores in the `meta` family."""
    return scan_prefix(store, "meta", _PREFIX)
