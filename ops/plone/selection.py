"""Chooses what to recover.

A path only selects an item. The item returns as it last was anywhere in the site, unless `--at` asks for an
earlier state. An item that exists is never recovered, and a folder returns no item that has outlived the folder.
"""

import argparse
import shlex
from typing import Any

from Acquisition import aq_parent
from raftstorage.ops.plone.content import find_live, get_path
from raftstorage.ops.plone.errors import Refusal
from raftstorage.ops.plone.history import History, Revision, locate_item
from raftstorage.proto.tids import format_tid_time


class Selection:
    """The deleted item that had the path `options.path` before the tid `before`. Raises Refusal if there is none.

    Attributes:
        revision: The revision to recover.
    """

    def __init__(self, site: Any, history: History, before: bytes, options: argparse.Namespace) -> None:
        self._site, self._history, self._options = site, history, options
        self._path = "/" + "/".join(filter(None, options.path.split("/")))
        chosen, self._skipped = self._choose_item(self._path, before)
        if chosen is None:
            raise Refusal(self._explain_absence())
        if chosen.before <= history.packed and not options.backup:
            raise Refusal(
                f"a pack has removed the history before {format_tid_time(history.packed)}. Give a later time with "
                "--at, or use --backup"
            )
        self.revision = chosen
        self._last = history.find_last_revision(chosen)
        if path := history.find_in_other_site(self._last):
            raise Refusal(f"it was moved to {path}, in another site. If it was deleted there, give that path")
        if chosen.uid in history.gaps and not options.at:
            raise Refusal(
                f"the item's history after {format_tid_time(chosen.before)} cannot be read "
                f"({history.gaps[chosen.uid]}). To recover it without later changes, use "
                f"{self._format_arguments(chosen)}"
            )

    def list_notes(self) -> list[str]:
        """Return the reasons why the revision may not be what the operator expects."""
        notes = [f"Another item had this path. It {self._describe_fate(each)}" for each in self._skipped]
        if self.revision.path != self._path:
            notes.append(f"The item was moved from {self._path} to {self.revision.path}")
        if self._last.before > self.revision.before:
            notes.append(f"Changes after --at are not recovered. The item {self._describe_fate(self._last)}")
        elif (
            self._last.before == self._history.end
            or self.revision.uid in self._history.gaps
            or (self._last.intid is None and self._last.catalog_oid is None)  # no registry would show a move
        ):
            notes.append("The deletion was not found, so the item may have had later changes")
        return notes

    def explain_exclusions(self, contents: list[Any]) -> dict[str, str]:
        """Return, by path, why historical items must not return with the selected folder.

        In `contents`, each folder must precede its own contents, which are excluded with the folder.
        """
        reasons: dict[str, str] = {}
        revisions = [self._history.identify_item(item) for item in contents]
        for known, last in zip(revisions, self._history.find_last_revisions(revisions), strict=True):
            if any(known.path.startswith(f"{path}/") for path in reasons):
                continue
            if last.before > self._last.before or self._find_live_path(last):
                reasons[known.path] = self._describe_fate(last)
            elif last.uid in self._history.gaps and not self._options.at:
                arguments = self._format_arguments(last)
                reasons[known.path] = f"may have later changes that cannot be read. To recover it, use {arguments}"
        return reasons

    def advise_parent(self, old: Any) -> str:
        """Return the arguments that recover the deleted parent of the historical item `old`."""
        parent = self._history.identify_item(aq_parent(old))
        return self._format_arguments(self._history.find_last_revision(parent))

    def _choose_item(self, path: str, before: bytes) -> tuple[Revision | None, list[Revision]]:
        """Return the last item that was deleted at `path`, or else the last that was moved away and deleted.

        The second result has the other items that the search has passed.
        """
        passed: list[Revision] = []
        moved = None
        for occupant in self._history.list_occupants(path, before):
            last = self._history.find_last_revision(occupant, before)
            if self._find_live_path(last) is None:
                if last.path == path:
                    return last, passed
                moved = moved or last
            passed.append(last)
        return moved, [each for each in passed if each is not moved]

    def _find_live_path(self, revision: Revision) -> str | None:
        found = find_live(self._site, UID=revision.uid)
        if found is not None and found.UID() == revision.uid:
            return get_path(found)
        # The oids in a backup can mean other objects in the live database.
        return None if self._options.backup else locate_item(self._site._p_jar, revision)

    def _describe_fate(self, revision: Revision) -> str:
        if path := self._find_live_path(revision):
            return f"is not deleted: it is now at {path}"
        last = self._history.find_last_revision(revision)
        return (
            f"was last at {last.path}, until {format_tid_time(last.before)}. To recover it from there, use "
            f"{self._format_arguments(last)}"
        )

    def _format_arguments(self, last: Revision) -> str:
        """Return the arguments that select an item's last revision, in backticks."""
        arguments, options = [last.path], self._options
        is_incomplete = (options.backup and options.at) or last.uid in self._history.gaps
        if is_incomplete or self._choose_item(last.path, self._history.end)[0] != last:
            arguments += ["--at", f"{int.from_bytes(last.before) - 1:016x}"]
        if options.backup:
            arguments += ["--backup", options.backup]
        if options.storage:
            arguments += ["--storage", options.storage]
        if options.allow_untested:
            arguments.append("--allow-untested")
        return f"`{shlex.join(arguments)}`"

    def _explain_absence(self) -> str:
        sentences = [f"the {'backup' if self._options.backup else 'history'} has no deleted item there"]
        sentences += [f"An item that had this path {self._describe_fate(each)}" for each in self._skipped]
        if not self._skipped:
            sentences.append("Give a path that the item had, even if its folder was moved after the deletion")
        if error := self._history.load_error:
            sentences.append(
                f"The search stopped at data that cannot be loaded ({error}). If an add-on was removed, run the "
                "script where its package is installed"
            )
        elif self._options.backup or self._options.at:
            sentences.append("To search from a time at which the item existed, give that time with --at")
        if not self._options.backup:
            sentences.append("For an item that was deleted before the last pack, use --backup")
        return ". ".join(sentences)
