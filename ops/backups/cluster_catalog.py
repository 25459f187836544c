"""Lists the databases for a command that must cover a whole cluster, and refuses a list that may be partial."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import suppress

from raftstorage.client.cluster import Cluster
from raftstorage.client.cluster.catalog import Catalog, CatalogRefused, list_all_databases
from raftstorage.client.errors import AccessDenied, NoSuchDatabase
from raftstorage.proto import admin_pb2 as pb
from raftstorage.proto.sites import has_unfenced_source
from raftstorage.proto.transport.channels import CommandAccess


class _RoleCheck(Catalog):
    def require_unscoped_role(self) -> None:
        """Query a database that does not exist. A node denies that request only to a caller with scoped roles."""
        try:
            with suppress(NoSuchDatabase, CatalogRefused):
                self._call("Clients", pb.ClientsRequest(database=secrets.token_hex(16)), is_change=False)
        except AccessDenied:
            raise AccessDenied(
                "--all requires a role that is not limited to named databases, such as `reader`"
            ) from None


def is_following(status: pb.DatabaseStatus) -> bool:
    """Return whether a database replicates from another site."""
    return status.HasField("followed") and not (status.followed.is_fenced or has_unfenced_source(status.followed))


def list_whole_cluster(
    default: Cluster, timeout: float, access: CommandAccess = None
) -> Sequence[pb.DatabaseStatus]:
    """Like `list_all_databases`, but also raises AccessDenied for scoped roles that include the default database.

    A node lists only the databases of such a caller's roles, so the other databases would appear to be dropped.
    """
    databases = list_all_databases(default, timeout, access)
    _RoleCheck(default.addresses, access, timeout).require_unscoped_role()
    return databases
