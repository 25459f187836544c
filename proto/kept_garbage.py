"""The reasons for which a pack keeps unreferenced objects. The manual's table has one row for each.

Each layer has one function that chooses among them: `find_client_reason` for `ClientStorage.pack`,
`find_command_reason` for `raftstorage pack`, and `find_pack_reason` for a pack that the nodes have run.
"""

from __future__ import annotations

import enum

from raftstorage.proto.util.text import format_count


class KeepReason(enum.Enum):
    """A value is a clause that follows "because". Tenants read it, so it names no database."""

    NOT_REQUESTED = "the pack was not asked to collect them"
    MARK = "the database has the keep-garbage mark"
    MULTI_DATABASE = "the application opens several databases, which may refer to them"
    OTHER_DATABASES = "another database has data, and may refer to them"
    SCOPED_ROLE = "this role cannot see whether other databases refer to them"
    NOT_CHOSEN = "the cluster has several databases, and pack-collect does not name this database"
    UNFINISHED_COPY = "an import or restore had not finished, and may refer to any object"
    UNREADABLE = "the references in some records cannot be read"
    FOREIGN_REFERENCES = "other databases refer to their oids, or to oids that lead to them"

    @property
    def code(self) -> str:
        """The reason's name in JSON and in the manual."""
        return self.name.lower().replace("_", "-")

    @property
    def message(self) -> str:
        return f"unreferenced objects were not removed because {self.value}"

    def describe(self, override: str, count: int = 0) -> str:
        """Return `message` with the caller's `override`. `count` is `PackState.kept_objects`."""
        if self not in _OVERRIDABLE:
            return self.message
        subject = f"{format_count(count, 'object')} stayed only for that reason. " if count else ""
        return f"{self.message}. {subject}{override} removes them, even if another database uses them"


_OVERRIDABLE = frozenset(KeepReason) - {
    KeepReason.NOT_REQUESTED,
    KeepReason.UNFINISHED_COPY,
    KeepReason.UNREADABLE,
}
#: The reasons by their `code`. A later release may send other codes.
REASONS = {reason.code: reason for reason in KeepReason}
