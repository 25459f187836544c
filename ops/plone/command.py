"""Recovers a deleted Plone page or folder, and keeps all later edits. The site can keep running.

    zconsole run instance/etc/zope.conf undelete.py /Plone/news/reports [--commit]

The item is copied from the last moment at which it existed, together with what Plone removed elsewhere: versions,
comments, relations, redirects and catalog entries. No events are sent, so no content rule runs.
"""

# ruff: noqa: T201 - this script prints its report

import argparse
import importlib.metadata
import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import datetime
from typing import Any

import transaction
import ZODB
from raftstorage.client import BackupStorage
from raftstorage.client.cluster.calls.times import resolve_point
from raftstorage.ops.plone.content import find_site, get_path
from raftstorage.ops.plone.errors import CopyError, ParentDeleted, Refusal, Unreadable
from raftstorage.ops.plone.history import History, get_item
from raftstorage.ops.plone.leftovers import LeftoverFilter
from raftstorage.ops.plone.recovery import Recovery
from raftstorage.ops.plone.selection import Selection
from raftstorage.proto.tids import TIME_FORMAT_HELP, next_tid, parse_point_in_time, to_utc
from ZODB.POSException import ConflictError, StorageError
from ZODB.TimeStamp import TimeStamp
from zope.component.hooks import setSite
from zope.globalrequest import setRequest

#: This script uses private attributes, which any other minor version of Plone may have changed.
TESTED_PLONE_VERSIONS = ("6.1", "6.2")
MAX_COMMIT_ATTEMPTS = 10


def open_backup(live: ZODB.DB, options: argparse.Namespace) -> ZODB.DB:
    try:
        storage = BackupStorage(options.backup, at=options.at, storage=options.storage)
    except (StorageError, ValueError) as error:
        raise Refusal(str(error).rstrip(".")) from None
    if type(live.storage).__module__ == "zc.zlibstorage":
        storage = type(live.storage)(storage)
    db = ZODB.DB(storage, database_name=live.database_name)
    db.classFactory = live.classFactory  # the ZODB of Plone 6.1 has no argument for this
    return db


def check_version() -> None:
    version = importlib.metadata.version("Products.CMFPlone")
    if ".".join(version.split(".")[:2]) not in TESTED_PLONE_VERSIONS:
        raise Refusal(
            f"this script uses Plone's private attributes, and was not tested with Plone {version}. Try it on a "
            "copy of the site first, with --allow-untested"
        )


def recover(site: Any, old: Any, options: argparse.Namespace) -> Recovery:
    """Run the recovery in one transaction, which is repeated after a conflict, and aborted for a preview."""
    variables = dict(site.REQUEST.other)
    try:
        for attempt in transaction.manager.attempts(MAX_COMMIT_ATTEMPTS):
            # The catalog caches results on the request, and those of an aborted attempt are wrong.
            site.REQUEST.other = dict(variables)
            with attempt as current:
                current.note(f"undelete {options.path}")
                recovery = Recovery(site, old)
                recovery.run(options.to)
                if not options.commit:
                    current.savepoint(optimistic=True)  # serializes all changes, as a commit would
                    transaction.abort()
    except ConflictError as error:
        raise Refusal(
            f"all {MAX_COMMIT_ATTEMPTS} attempts conflicted with other commits ({error}). Run the script again "
            "while fewer editors save"
        ) from None
    return recovery


@contextmanager
def isolate_search(app: Any) -> Iterator[None]:
    """Keep the reading of old snapshots out of the request and the log."""
    logger = logging.getLogger("ZODB.Connection")  # it logs a traceback for each object that it cannot load
    was_disabled, logger.disabled = logger.disabled, True
    variables = dict(app.REQUEST.other)  # the attempts of `recover` must not share the catalog's cache
    setRequest(None)  # Dexterity would cache objects of closed connections on the request
    try:
        yield
    finally:
        logger.disabled, app.REQUEST.other = was_disabled, variables
        setRequest(app.REQUEST)


def undelete(app: Any, options: argparse.Namespace) -> None:
    if not options.allow_untested:
        check_version()
    site = find_site(app, options.path)
    setSite(site)
    with ExitStack() as cleanup:
        db = app._p_jar.db()
        if options.backup:
            db = cleanup.enter_context(closing(open_backup(db, options)))
        transaction.begin()
        history = History(db, get_path(site))
        before = history.end
        if options.at and not options.backup:
            before = min(before, next_tid(min(before, resolve_point(db.storage, options.at))))
        with isolate_search(app):
            selection = Selection(site, history, before, options)
            snapshot = cleanup.enter_context(history.open_snapshot(selection.revision.before))
            old = get_item(snapshot, selection.revision.path)
            leftovers = LeftoverFilter(site, old, selection.explain_exclusions)
            leftovers.run()
            for note in selection.list_notes():
                print(f"{note}.")
        try:
            recovery = recover(site, old, options)
        except ParentDeleted as refusal:
            with isolate_search(app):
                arguments = selection.advise_parent(old)
            raise Refusal(f"{refusal}. Recover that first, with {arguments}, or use --to NEW_PATH") from None
    print_report(recovery, selection.revision.before, leftovers.losses)
    print("Committed." if options.commit else "Nothing was changed. To recover these items, add --commit.")


def print_report(recovery: Recovery, before: bytes, leftovers: list[str]) -> None:
    sections = {
        f"Items as they were before {TimeStamp(before)} UTC": recovery.recovered,
        "The default page changes": recovery.default_page_changes,
        "Local roles that return": recovery.local_roles,
        "The workflow has changed, and its present permissions apply": recovery.workflow_changes,
        "Visible to anonymous users": recovery.public or ["nothing"],
        "Not recovered": leftovers + recovery.losses,
    }
    for heading, lines in sections.items():
        if lines:
            print(f"{heading}:", *lines, sep="\n  ")


def check_time(text: str) -> str:
    """Return `text` in a format that all commands accept. Any ISO 8601 time that Python reads is valid too."""
    try:
        parse_point_in_time(text)
    except ValueError as error:
        try:
            return to_utc(datetime.fromisoformat(text)).isoformat()
        except (ValueError, OverflowError):
            raise argparse.ArgumentTypeError(str(error)) from None
    return text


def main(app: Any, arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(
        "undelete.py", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("path", help="any path that the item had, including the site's id")
    parser.add_argument("--commit", action="store_true", help="recover the item, instead of showing a preview")
    parser.add_argument("--to", metavar="PATH", help="a new path for the item, including the site's id")
    parser.add_argument(
        "--at",
        metavar="TIME",
        type=check_time,
        help=f"search backwards from this time, and ignore later changes to the item: {TIME_FORMAT_HELP}",
    )
    parser.add_argument("--backup", metavar="LOCATION", help="read this backup instead of the history")
    parser.add_argument("--storage", metavar="NAME", default="", help="the database's name in the backup")
    parser.add_argument("--allow-untested", action="store_true", help="run on an untested version of Plone")
    options = parser.parse_args(arguments)
    if options.storage and not options.backup:
        parser.error("--storage requires --backup")
    try:
        undelete(app, options)
    except Refusal as refusal:
        sys.exit(f"Cannot recover {options.path}: {refusal}. Nothing was changed.")
    except (Unreadable, CopyError) as fault:
        sys.exit(
            f"Cannot recover {options.path}: {fault}. Restore a copy of the site, and take the content from "
            "there. Nothing was changed."
        )
