"""Standard names for the site role and its fields.

The protocol's names for them are frozen: `Standing`, `whole_from`, `trouble` and `untold`. Code that does not
encode or decode these messages uses the names in this module instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstorage.proto.storage_pb2 import Reached, Standing

if TYPE_CHECKING:
    from raftstorage.proto.admin_pb2 import Followed

#: Whether a cluster is the primary site, a secondary site or fenced, and how far it has replicated.
SiteRole = Standing
#: The problem that a backup reports while its database is being filled. The secondary site stores this text, which
#: shows later replicators that the site has inherited the state.
UNFINISHED_COPY = "an import or restore into the database had not finished when it was last backed up"


def get_readable_from(message: SiteRole | Reached | Followed) -> bytes:
    """Return the tid that a secondary site must have before it can serve reads, or b"" if there is no such tid.

    A site role keeps the tid after the site has reached it. A status (`Followed`) has it only until then.
    """
    return message.whole_from


def get_replication_error(message: SiteRole | Reached | Followed) -> str:
    """Return the error that the replicator reported, or "" if replication works."""
    return message.trouble


def has_unfenced_source(status: Followed) -> bool:
    """Return whether the cluster was promoted and the old primary is not fenced yet, so both may accept writes."""
    return status.untold


def encode_progress(
    *, complete: int = 0, behind: int = 0, readable_from: bytes = b"", error: str = "", is_gap: bool = False
) -> Reached:
    """Return a replicator's progress report. See Reached in storage.proto for the meaning of the fields."""
    return Reached(complete=complete, behind=behind, whole_from=readable_from, trouble=error, is_gap=is_gap)
