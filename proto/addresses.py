"""The syntax of addresses, and of the database name that may follow them. Clients, nodes and commands share it."""

from __future__ import annotations

from collections.abc import Iterable

from raftstorage.proto.databases import check_name, is_default_name

#: The prefix of an address that is the path of a Unix socket.
UNIX_PREFIX = "unix:"
#: The prefix of an address that is the directory of an embedded database.
EMBEDDED_PREFIX = "embedded:"
CLUSTER_SCHEME, EMBEDDED_SCHEME = "raftstorage://", "raftstorage+embedded://"
URI_SCHEMES = (CLUSTER_SCHEME, EMBEDDED_SCHEME)

#: "host:port,host:port", a `(host, port)` pair as in ZEO, or several addresses in either form.
Addresses = str | tuple[str, int] | Iterable[str | tuple[str, int]]


def is_embedded(address: str) -> bool:
    """Return whether the address has the form embedded:DIR."""
    return address.lstrip().startswith(EMBEDDED_PREFIX)


def partition_address(address: str) -> tuple[str, str]:
    """Return the host, without brackets, and the text of the port. Unlike `split_address`, this never raises."""
    host, _, port = address.rpartition(":")
    return (host[1:-1] if host.startswith("[") and host.endswith("]") else host), port


def split_address(address: str, *, allow_any_port: bool = False) -> tuple[str, int]:
    """Split "host:port" or "[ipv6]:port" into host and port. Raises ValueError for any other form.

    Port 0 is valid only with `allow_any_port`. For a listener, it means any free port.
    """
    host, port = partition_address(address)
    problem = f"not an address of the form host:port: {address!r}"
    is_host = host and not any(c.isspace() or c in "/@,[]" for c in host)
    if not (is_host and port.isascii() and port.isdigit() and int(port) < 65536):
        raise ValueError(problem)
    if ":" in host and not address.startswith("["):
        raise ValueError(f"{problem}; put an IPv6 address in brackets")
    if not (int(port) or allow_any_port):
        raise ValueError(f"{problem}; port 0 cannot be dialled")
    return host, int(port)


def join_address(host: str, port: int | str) -> str:
    """Return "host:port", with brackets around an IPv6 address."""
    return f"[{host.strip('[]')}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str) -> str:
    """Return the normalized form of a `host:port`, `[ipv6]:port` or `unix:/path` address.

    Raises ValueError if the text has any other form.
    """
    text = text.strip()
    return text if text.startswith(f"{UNIX_PREFIX}/") else join_address(*split_address(text))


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
            return join_address(host, port)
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


def split_database(addresses: str) -> tuple[str, str]:
    """Split "host:port,host:port/NAME" into the addresses and the database name, which is "" if there is none.

    Any of the addresses may have the name. An `embedded:` directory, a `unix:` socket and a URI are returned
    unchanged. Raises ValueError if the name is invalid, or if the addresses have different names.
    """
    if is_embedded(addresses) or "://" in addresses:
        return addresses, ""
    parts, names = [], set()
    for part in addresses.split(","):
        address, slash, name = part.partition("/")
        if slash and not part.lstrip().startswith(f"{UNIX_PREFIX}/"):
            names.add(check_name(name.strip()))
            parts.append(address)
        else:
            parts.append(part)
    if len(names) > 1:
        raise ValueError(f"{addresses!r} names several databases: give one name, after the last address")
    return ",".join(parts), next(iter(names), "")


def join_database(addresses: str, name: str) -> str:
    """Return the addresses followed by "/NAME", or the addresses alone for the default database."""
    return addresses if is_default_name(name) else f"{addresses}/{name}"


def parse_location(addresses: Addresses, database: str | None = None) -> tuple[tuple[str, ...], str]:
    """Like `parse_addresses`, but the addresses may end in /NAME. Returns the addresses and the database name.

    `database` is the name that was given separately, if any. The returned name is "" if neither gives a name.
    Raises ValueError if an address or a name is invalid, or if the names differ.
    """
    split = [split_database(part) for part in list_addresses(addresses)]
    names = dict.fromkeys(name for _, name in split if name)  # an ordered set
    if database:
        names.setdefault(check_name(database))
    if len(names) > 1:
        raise ValueError(f"several databases are named ({', '.join(map(repr, names))}): give only one name")
    return parse_addresses(address for address, _ in split), next(iter(names), "")


def normalize_location(addresses: Addresses) -> tuple[str, ...]:
    """Return the normalized addresses, of which the last ends in /NAME if any did. See `parse_location`."""
    found, name = parse_location(addresses)
    return (*found[:-1], f"{found[-1]}/{name}") if name else found


def check_embedded_name(database: str | None) -> str:
    """Return the name to send to an embedded node. Raises ValueError if it is not the default database's."""
    if database and not is_default_name(database):
        raise ValueError(
            f"cannot open the database {database!r}: an embedded directory opens only its default database. If "
            "that has your data, remove the `storage` key. For a named database, run `raftstorage serve` on the "
            "directory, and connect to that node"
        )
    return database or ""
