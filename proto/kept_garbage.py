"""The reasons for which a pack keeps unreferenced objects. The manual's table has one row for each.

Each layer has one function that chooses among them: `find_client_reason` for `ClientStorage.pack`,
`find_command_reason` for `raftstorage pack`, and `find_pack_reason` for a pack that the nodes have run.
"""

from __future__ import annotations

import enum

from raftstorage.proto.util.text import format_count


class KeepReason(enum.Enum):
    """A value completes the sentence "unreferenced objects stay, because". Tenants read it, so it has no names."""

    NOT_REQUESTED = "the pack was not asked to collect them"
    MARK = "the database has the keep-garbage mark"
    MULTI_DATABASE = "the application opens several databases, which may refer to them"
    OTHER_DATABASES = "another database has data, and may refer to them"
    SCOPED_ROLE = "this role cannot see whether other databases refer to them"
    NOT_CHOSEN = "the cluster has several databases, and pack-collect does not name this one"
    UNFINISHED_COPY = "an import or restore had not finished, and may refer to any object"
    UNREADABLE = "the references in some records cannot be read"
    FOREIGN_REFERENCES = "other databases have referred to their oids"

    @property
    def code(self) -> str:
        """The reason's name in JSON and in the manual."""
        return self.name.lower().replace("_", "-")

    @property
    def message(self) -> str:
        return f"unreferenced objects stay, because {self.value}"


def describe_foreign_objects(count: int, override: str) -> str:
    """Describe the objects that stayed for FOREIGN_REFERENCES. `override` is the caller's way to collect them."""
    return (
        f"{format_count(count, 'unreferenced object')} stayed only because {KeepReason.FOREIGN_REFERENCES.value}, "
        f"or to objects that lead to them. {override} deletes them, even if another database uses them"
    )
