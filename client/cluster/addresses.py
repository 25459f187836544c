"""Parsing and validation of node addresses, and of the database name that may follow them."""

from __future__ import annotations

from collections.abc import Iterable

from raftstorage.proto.databases import check_name, is_default_name, split_database

#: "host:port,host:port", a `(host, port)` pair as in ZEO, or several addresses in either form.
Addresses = str | tuple[str, int] | Iterable[str | tuple[str, int]]


class FallbackName(str):
    """A database name from ZEO's `storage` key in a configuration file or a URI.

    Earlier releases ignored that key. So that such configurations keep working, the name selects the default
    database as long as the cluster has no named databases. A plain string must name an existing database.
    """

    __slots__ = ()


def parse_address(text: str) -> str:
    """Return the normalized form of a `host:port`, `[ipv6]:port` or `unix:/path` address.

    Raises ValueError if the text has any other form.
    """
    text = text.strip()
    if text.startswith("unix:/"):
        return text
    host, separator, port = text.rpartition(":")
    bare = host.removeprefix("[").removesuffix("]")
    bracketed = host.startswith("[") and host.endswith("]")
    valid = (
        separator and bare and (":" in bare) == bracketed and not any(c.isspace() or c in "/@,[]" for c in bare)
    )
    if not valid or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f"not an address of the form host:port: {text!r}")
    return f"{host}:{int(port)}"


def list_addresses(addresses: Addresses) -> tuple[str, ...]:
    """Return each address as unparsed text. Raises ValueError for an address that is neither text nor a pair."""
    if isinstance(addresses, str):
        return tuple(addresses.split(","))
    parts = list(addresses) if isinstance(addresses, Iterable) else [addresses]
    is_one_pair = len(parts) == 2 and isinstance(parts[1], int)
    return (_format_address(parts),) if is_one_pair else tuple(map(_format_address, parts))


def _format_address(address: object) -> str:
    match address:
        case str():
            return address
        case (str(host), int(port)):
            return f"[{host.strip('[]')}]:{port}" if ":" in host else f"{host}:{port}"
    raise ValueError(f'not an address: {address!r}. Use "host:port", or a pair of a host and an integer port')


def parse_addresses(addresses: str | Iterable[str]) -> tuple[str, ...]:
    """Parse a comma-separated string or an iterable of addresses, and remove duplicates.

    Raises ValueError if an address is malformed or if there are no addresses.
    """
    parts = addresses.split(",") if isinstance(addresses, str) else list(addresses)
    found = dict.fromkeys(parse_address(part) for part in parts)
    if not found:
        raise ValueError("at least one address is needed")
    return tuple(found)


def parse_location(addresses: Addresses, database: str | None = None) -> tuple[tuple[str, ...], str]:
    """Like `parse_addresses`, but the addresses may end in /NAME. Returns the addresses and the database name.

    `database` is the name that was given separately, if any. The returned name is "" if neither gives a name.
    Raises ValueError if an address or a name is invalid, or if the names differ.
    """
    split = [split_database(part) for part in list_addresses(addresses)]
    names = dict.fromkeys(name for _, name in split if name)  # an ordered set
    if database:
        names.setdefault(database if isinstance(database, FallbackName) else check_name(database))
    if len(names) > 1:
        raise ValueError(f"several databases are named ({', '.join(map(repr, names))}): give only one name")
    return parse_addresses(address for address, _ in split), next(iter(names), "")


def normalize_location(addresses: Addresses) -> tuple[str, ...]:
    """Return the normalized addresses, of which the last ends in /NAME if any did. See `parse_location`."""
    found, name = parse_location(addresses)
    return (*found[:-1], f"{found[-1]}/{name}") if name else found


def check_embedded_name(database: str | None) -> str:
    """Return the name to send to an embedded node. Raises ValueError if it can only be a named database."""
    if database and not (is_default_name(database) or isinstance(database, FallbackName)):
        raise ValueError(
            f"cannot open the database {database!r}: an embedded directory opens only its default database. Run "
            "`raftstorage serve` on the directory, and connect to that node"
        )
    return database or ""
