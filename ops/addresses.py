"""The addresses of the nodes that a command contacts directly."""

from __future__ import annotations

from raftstorage.proto.addresses import EMBEDDED_PREFIX, is_embedded, split_address, split_database
from raftstorage.proto.util.text import quote_argument

DEFAULT_ADDRESSES = "127.0.0.1:7441,127.0.0.1:7442,127.0.0.1:7443"


def split_addresses(addresses: str) -> list[str]:
    """Split `host:port,host:port` into a list.

    Raises ValueError if the list is empty, an address is malformed, or the address is `embedded:DIR`, which has no
    port to connect to.
    """
    if is_embedded(addresses):
        directory = quote_argument(addresses.strip().removeprefix(EMBEDDED_PREFIX) or "DIR")
        raise ValueError(
            f"this command needs a node that listens on a port: run `raftstorage serve --dir {directory}`, then "
            "repeat the command with --cluster 127.0.0.1:7441"
        )
    result = [part.strip() for part in addresses.split(",") if part.strip()]
    for address in result:
        split_address(address)
    if not result:
        raise ValueError("no address given")
    return result


def split_location(addresses: str) -> tuple[list[str], str]:
    """Split `host:port,host:port/NAME` into the addresses and the database name, which is "" if there is none."""
    nodes, name = split_database(addresses)
    return split_addresses(nodes), name
