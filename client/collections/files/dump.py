"""Converts members to records, independently of the file format."""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import is_dataclass
from inspect import getattr_static
from tempfile import SpooledTemporaryFile
from typing import Any, NamedTuple

from raftstorage.client.collections.files.records import SHORT, References
from raftstorage.client.collections.files.schema import required_attributes
from raftstorage.client.collections.files.text import MAX_SPOOLED_BYTES
from raftstorage.client.collections.files.values import dumped_attributes, to_json
from raftstorage.client.collections.unloading import Unloader
from raftstorage.client.objects.error_context import format_object


class Dump(NamedTuple):
    """The members to write.

    Attributes:
        names: The attributes that occur in any record.
        size: The number of members.
        records: The class of each member, and the JSON values of its attributes.
    """

    names: list[str]
    size: int
    records: Iterator[tuple[Any, dict[str, Any]]]


@contextmanager
def prepare_dump(
    members: Iterable[Any], attributes: Sequence[str] | None, references: References | None
) -> Iterator[Dump]:
    """Convert members to records. A member that lacks another member's attribute gets its class's default.

    The records wait in a temporary file, because the attributes are known only after the last member.
    """
    if isinstance(attributes, str):
        raise TypeError(f"attributes requires a list, not a string: use attributes=[{attributes!r}]")
    if isinstance(members, dict):
        raise TypeError(
            "cannot write a dictionary as several rows: pass a list with one dictionary per row, such as "
            '[{"status": status, "count": count} for status, count in counts.items()]'
        )
    names = dict.fromkeys(attributes or ())
    class_numbers: dict[type, int] = {}
    size = 0
    with SpooledTemporaryFile(MAX_SPOOLED_BYTES) as spool:
        for member in _unload_after_use(members):
            cls = type(member)
            record = _to_record(_read_values(member, attributes), references, cls, getattr(member, "_p_oid", None))
            names.update(dict.fromkeys(record))
            pickle.dump((class_numbers.setdefault(cls, len(class_numbers)), record), spool)
            size += 1
        classes = list(class_numbers)
        for cls in classes if attributes is None else ():  # Loading needs the constructor's arguments.
            names.update(dict.fromkeys(_class_defaults(cls, required_attributes(cls))))
        defaults = [_class_defaults(cls, names) for cls in classes]

        def read_records() -> Iterator[tuple[type, dict[str, Any]]]:
            spool.seek(0)
            for _ in range(size):
                number, record = pickle.load(spool)  # noqa: S301 - this function wrote the file
                missing = {name: value for name, value in defaults[number].items() if name not in record}
                yield classes[number], record | _to_record(missing, references, classes[number], None)

        yield Dump(list(names), size, read_records())


def _unload_after_use(members: Iterable[Any]) -> Iterator[Any]:
    unloaders: dict[Any, Unloader] = {}
    for member in members:
        yield member
        if getattr(member, "_p_oid", None) is not None and (jar := member._p_jar) is not None:
            if jar not in unloaders:
                unloaders[jar] = Unloader(jar)
            unloaders[jar].advance(1)


def _read_values(member: Any, attributes: Sequence[str] | None) -> Mapping[str, Any]:
    if not isinstance(member, dict) and not hasattr(member, "__dict__") and not is_dataclass(member):
        raise TypeError(
            f"cannot write {SHORT.repr(member)} as a row: it has no attributes. Pass objects, such as the "
            "results of a query, or dictionaries"
        )
    if attributes is None:
        return member if isinstance(member, dict) else dumped_attributes(member)
    values = member if isinstance(member, dict) else dumped_attributes(member, attributes)
    return {name: values[name] if name in values else getattr(member, name) for name in attributes}


def _class_defaults(cls: type, names: Iterable[str]) -> dict[str, Any]:
    """Return the class attributes with these names, apart from methods and other descriptors."""
    if issubclass(cls, dict):
        return {}
    found = {name: getattr_static(cls, name) for name in names if any(name in vars(each) for each in cls.__mro__)}
    return {name: value for name, value in found.items() if not hasattr(value, "__get__")}


def _to_record(
    values: Mapping[str, Any], references: References | None, cls: type, oid: bytes | None
) -> dict[str, Any]:
    record = {}
    for name, value in values.items():
        try:
            record[name] = to_json(value, (references or {}).get(name))
        except TypeError as error:
            raise TypeError(
                f"cannot write .{name} of {format_object(cls, oid)}: {error}. To leave the attribute out, list "
                "the others in attributes="
            ) from None
    return record
