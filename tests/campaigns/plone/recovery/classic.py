"""Cases for moves, access and leftovers that the model test lacks. Each gets an empty, private folder."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from types import ModuleType
from typing import Any
from unittest import mock

import transaction
from AccessControl.PermissionRole import rolesForPermissionOn
from Acquisition import aq_base
from OFS.Folder import manage_addFolder
from OFS.Image import manage_addFile
from persistent import Persistent
from plone import api
from plone.app.discussion.interfaces import IConversation
from plone.app.iterate.interfaces import ICheckinCheckoutPolicy
from plone.dexterity.content import Item
from plone.namedfile.file import NamedBlobFile
from plone.uuid.interfaces import IMutableUUID
from raftstorage.client.errors import ClientDisconnected
from z3c.relationfield.event import _setRelation
from z3c.relationfield.relation import RelationValue
from zc.relation.interfaces import ICatalog
from ZODB.Connection import Connection
from ZODB.POSException import POSKeyError, StorageError
from zope.annotation.interfaces import IAnnotations
from zope.component import createObject, getUtility, hooks
from zope.interface import Interface, alsoProvides, noLongerProvides
from zope.interface.interface import InterfaceClass
from zope.intid.interfaces import IIntIds
from zope.lifecycleevent import modified

from tests.campaigns.plone.recovery.content import add
from tests.campaigns.plone.recovery.facts import get_path
from tests.campaigns.plone.recovery.script import (
    DEFAULT_PAGE,
    ITEMS,
    LOSSES,
    PUBLIC,
    ROLES,
    WORKFLOWS,
    preview_and_commit,
    read_advice,
    read_section,
    remove,
    run_undelete,
)


def edit(item: Any, text: str) -> None:
    item.description = text
    modified(item)
    transaction.commit()


def add_comment(item: Any) -> None:
    comment = createObject("plone.Comment")
    comment.text = "comment"
    IConversation(item).addComment(comment)


def list_versions(item: Any) -> list[str]:
    return [each.object.description for each in item.portal_repository.getHistory(item, countPurged=False)]


@contextmanager
def install_mock_addon(module_name: str) -> Iterator[Any]:
    """Yield a module with classes and a marker interface, which cannot be imported afterwards."""
    addon: Any = ModuleType(module_name)
    for name, base in (("Record", Persistent), ("Value", object), ("Content", Item), ("Relation", RelationValue)):
        setattr(addon, name, type(base)(name, (base,), {"__module__": module_name}))
    addon.IMarker = InterfaceClass("IMarker", (Interface,), __module__=module_name)
    sys.modules[module_name] = addon
    yield addon
    transaction.commit()
    del sys.modules[module_name]


def check_times(app: Any, folder: Any) -> None:
    """--at accepts every format, gives the state at that time, and says how to get the last state."""
    path = get_path(page := add(folder, "Document", "page"))
    edit(page, "earlier")
    now = datetime.now(UTC)
    times = (app._p_jar.db().lastTransaction().hex(), time.time(), now.isoformat(), f"{now:%Y%m%dT%H%M%S.%f}")
    edit(page, "last")
    remove(page)
    assert "has no deleted item" in run_undelete(app, f"{path} --at 10d")
    for at in ("0s", "9999-01-01"):
        assert run_undelete(app, f"{path} --at {at}") == run_undelete(app, path), at
    for at in times:
        output = run_undelete(app, f"{path} --at {at}")
        assert "Changes after --at are not recovered" in output, output
    for arguments, text in ((read_advice(output), "last"), (f"{path} --at {times[0]}", "earlier")):
        preview_and_commit(app, arguments)
        assert folder["page"].description == text
        remove(folder["page"])


def check_deleted_stopgap(app: Any, folder: Any) -> None:
    """The path selects the item that was deleted there, and the advice selects the item that was moved away."""
    remove(add(folder, "Document", "page", description="original"))
    edit(add(folder, "Document", "page"), "stopgap")
    remove(api.content.rename(folder["page"], "other"))
    remove(add(folder, "Document", "other"))
    for name in ("_private", "objectIds"):
        output = preview_and_commit(app, f"{get_path(folder)}/page --to {get_path(folder)}/{name}")
        assert "does not accept the name" in output, output
    preview_and_commit(app, read_advice(preview_and_commit(app, f"{get_path(folder)}/page")))
    assert (folder["page"].description, folder["other"].description) == ("original", "stopgap")


def check_incomplete_registries(app: Any, folder: Any) -> None:
    """A move is followed if the item lacks either its integer id or its catalog entry."""
    for name, unregister in (("intid", getUtility(IIntIds).unregister), ("entry", lambda it: it.unindexObject())):
        edit(add(folder, "Document", name), "outdated")
        page = api.content.rename(folder[name], f"no-{name}")
        page.description = "last"
        unregister(page)
        assert "is not deleted" in preview_and_commit(app, f"{get_path(folder)}/{name}")
        remove(page)
        preview_and_commit(app, f"{get_path(folder)}/{name}")
        assert folder[f"no-{name}"].description == "last"


def check_rebuilt_integer_ids(app: Any, folder: Any) -> None:
    """A move is followed across a change of the integer id. A mock hides the catalog, as a mount point does."""
    edit(add(folder, "Document", "old"), "outdated")
    edit(page := api.content.rename(folder["old"], "middle"), "outdated too")
    getUtility(IIntIds).unregister(page)
    getUtility(IIntIds).register(page)
    transaction.commit()
    edit(api.content.rename(page, "new"), "last")
    remove(folder["new"])
    with mock.patch("raftstorage.ops.plone.history.get_catalog", return_value=None):
        output = preview_and_commit(app, f"{get_path(folder)}/old")
    assert [each.description for each in folder.objectValues()] == ["last"], output


def check_move_without_events(app: Any, folder: Any) -> None:
    """A script's move can leave both registries stale. The page must not be duplicated."""
    edit(page := add(folder, "Document", "old"), "outdated")
    folder._delObject("old", suppress_events=True)
    page.id = "new"
    folder._setObject("new", aq_base(page), suppress_events=True)
    output = preview_and_commit(app, f"{get_path(folder)}/old")
    assert list(folder.objectIds()) == ["new"], output


def check_changed_uid(app: Any, folder: Any) -> None:
    """A page whose UID was changed, as by an import, is still the same page."""
    edit(add(folder, "Document", "old"), "outdated")
    IMutableUUID(page := api.content.rename(folder["old"], "new")).set("0" * 32)
    edit(page, "last")
    versions = list_versions(page)
    remove(page)
    preview_and_commit(app, f"{get_path(folder)}/old")
    assert (folder["new"].description, list_versions(folder["new"])) == ("last", versions)


def check_move_to_other_site(app: Any, folder: Any) -> None:
    path = get_path(add(folder, "Document", "emigrant"))
    transaction.commit()
    clipboard = folder.manage_cutObjects(["emigrant"])
    with hooks.site(app.Plone):
        app.Plone.manage_pasteObjects(clipboard)
        transaction.commit()
    output = preview_and_commit(app, path)
    assert "was moved to /Plone/emigrant, in another site" in output, output


def check_child_with_later_changes(app: Any, folder: Any) -> None:
    """A folder must not return a page that was recovered alone, changed and deleted again."""
    path = get_path(add(add(folder, "Folder", "inner"), "Document", "page"))
    remove(folder["inner"])
    preview_and_commit(app, f"{path} --to {get_path(folder)}/page")
    edit(folder["page"], "last")
    remove(folder["page"])
    output = preview_and_commit(app, f"{get_path(folder)}/inner")
    assert not folder["inner"].objectIds(), output
    preview_and_commit(app, read_advice(output))
    assert folder["page"].description == "last"


def check_access_remarks(app: Any, folder: Any) -> None:
    path = get_path(folder)
    api.content.transition(page := add(folder, "Document", "page"), "publish")
    api.user.grant_roles(
        user=api.user.create("eve@example.org", "eve", "a long password"), obj=page, roles=["Editor"]
    )
    api.group.grant_roles("Reviewers", obj=page, roles=["Reader"])
    remove(page)
    api.user.delete("eve")
    output = preview_and_commit(app, f"{path}/page")
    assert read_section(output, PUBLIC) == [f"{path}/page (its folder is NOT public)"], output
    roles = ("Reader for Reviewers", "Editor for eve (no such user or group was found)")
    grants = [f"{path}/page: {each}" for each in roles]
    assert read_section(output, ROLES) == [*grants, "1 item: Owner for admin"], output

    archive = add(folder, "Folder", "archive")
    for name in "one", "two", "shared":
        add(archive, "Document", name)
    archive["shared"].manage_addLocalRoles("admin", ["Editor"])
    remove(archive)
    lines = [f"{path}/archive/shared: Editor, Owner for admin", "3 items: Owner for admin"]
    assert read_section(run_undelete(app, f"{path}/archive"), ROLES) == lines

    remove(add(folder, "File", "file", file=NamedBlobFile(b"secret", filename="a.txt")))
    assert read_section(run_undelete(app, f"{path}/file"), PUBLIC) == []
    folder.manage_permission("Access contents information", ["Anonymous"])
    assert "file (only in listings and searches)" in run_undelete(app, f"{path}/file")
    api.content.transition(folder, "publish")
    assert read_section(run_undelete(app, f"{path}/file"), PUBLIC) == [f"{path}/file (was NOT public before)"]


def check_default_page(app: Any, folder: Any) -> None:
    """The preview says if the folder will show another page, by its setting or by the page's name."""
    path = get_path(folder)
    folder.setDefaultPage(add(folder, "Document", "front").getId())
    for name, former in (("front", "its own view"), ("plain", None), ("index_html", "front")):
        remove(folder[name] if name in folder else add(folder, "Document", name))
        output = preview_and_commit(app, f"{path}/{name}")
        expected = [f"{path} shows {name} instead of {former}"] if former else []
        assert read_section(output, DEFAULT_PAGE) == expected, output


def check_zope_objects(app: Any, folder: Any) -> None:
    """Objects that were added in Zope's management interface can be public too."""
    path = get_path(inner := add(folder, "Folder", "inner"))
    manage_addFolder(inner, "static")
    for name in ("closed", "open"):
        manage_addFile(inner["static"], name, b"data")
    inner["static"]["open"].manage_permission("View", ["Anonymous"])
    remove(inner)
    output = preview_and_commit(app, path)
    assert read_section(output, PUBLIC) == [f"{path}/static/open (its folder is NOT public)"], output


def check_workflow_edits(app: Any, folder: Any) -> None:
    """A workflow also changes if its definition or the folder's policy is edited."""
    tool, policies = folder.portal_workflow, folder.portal_placeful_workflow
    workflow = tool.manage_clone(tool["simple_publication_workflow"], "edited")
    policies.manage_addWorkflowPolicy("policy")
    folder.manage_addProduct["CMFPlacefulWorkflow"].manage_addWorkflowPolicyConfig()
    policies.getWorkflowPolicyConfig(folder).setPolicyBelow("policy")
    changes = {
        "policy": (lambda: policies["policy"].setChain("Document", ("intranet_workflow",)), "internal"),
        "grant": (lambda: workflow.states["published"].setPermission("View", False, ["Manager"]), "published"),
        "state": (lambda: workflow.states.deleteStates(["published"]), "private"),
    }
    for name, (change, state) in changes.items():
        policies["policy"].setChain("Document", ("edited",))
        workflow.states["published"].setPermission("View", False, ["Anonymous"])
        api.content.transition(add(folder, "Document", name), "publish")
        remove(folder[name])
        change()
        output = preview_and_commit(app, f"{get_path(folder)}/{name}")
        assert f"was published in edited, is now {state} in" in "".join(read_section(output, WORKFLOWS)), output
        assert api.content.get_state(folder[name]) == state
        assert "Anonymous" not in rolesForPermissionOn("View", folder[name])


def check_removed_addon(app: Any, folder: Any) -> None:
    """Each leftover is listed, everything else returns, and editors can save the pages."""
    path = get_path(inner := add(folder, "Folder", "inner"))
    with install_mock_addon("mock_addon") as addon:
        for name, texts in (("middle", ["last"]), ("latest", [])):
            alsoProvides(page := add(inner, "Document", name, description="first"), addon.IMarker)
            edit(page, "marked")
            noLongerProvides(page, addon.IMarker)
            for text in texts:
                edit(page, text)
        add(inner, "Document", "field", extra=addon.Record())
        file = add(inner, "File", "file", file=NamedBlobFile(b"data", filename="a.txt"))
        IAnnotations(file).update({"record": addon.Record(), "value": [addon.Value()], "kept": 1})
        add(add(inner, "Folder", "mapping"), "Document", "page")
        IAnnotations(inner["mapping"])["marked"] = value = addon.Value()
        alsoProvides(value, addon.IMarker)
        alsoProvides(add(inner, "Document", "marked"), addon.IMarker)
        inner._setObject("custom", addon.Content("custom"), suppress_events=True)
        remove(inner)
    output = preview_and_commit(app, path)
    assert sorted(line.split(" (")[0] for line in read_section(output, LOSSES)) == [
        f"{path}/custom and any contents, because it cannot be loaded",
        f"{path}/marked and any contents, because it cannot be loaded",
        f"all annotations of {path}/mapping, such as comments and ordering",
        f"the annotation record of {path}/file",
        f"the annotation value of {path}/file",
        f"the attribute extra of {path}/field",
        f"the versions of {path}/field",
        f"version 1 of {path}/latest",
        f"version 1 of {path}/middle",
    ], output
    inner = folder["inner"]
    assert list(inner.objectIds()) == ["middle", "latest", "field", "file", "mapping"] and inner.objectCount() == 5
    assert f"{path}/mapping/page" in read_section(output, ITEMS)
    assert (inner["file"].file.data, IAnnotations(inner["file"])["kept"]) == (b"data", 1)
    for name, versions in (("middle", ["last", "first"]), ("latest", ["first"]), ("field", [])):
        assert inner[name].unrestrictedTraverse("@@contenthistory").fullHistory()
        edit(inner[name], "saved")
        assert list_versions(inner[name]) == ["saved", *versions], (name, list_versions(inner[name]))


def check_incomplete_ordering(app: Any, folder: Any) -> None:
    """A page that its folder's ordering omits is still served. It returns alone or with the folder."""
    path = get_path(inner := add(folder, "Folder", "inner"))
    for name in ("alone", "omitted", "listed"):
        api.content.transition(add(inner, "Document", name), "publish")
    for name in ("alone", "omitted"):
        inner.getOrdering().notifyRemoved(name)
    remove(inner["alone"])
    preview_and_commit(app, f"{path}/alone")
    remove(inner)
    output = preview_and_commit(app, path)
    assert f"{path}/omitted (its folder is NOT public)" in read_section(output, PUBLIC), output
    assert list(folder["inner"].objectIds()) == ["listed", "alone", "omitted"]


def check_unreadable_relations(app: Any, folder: Any) -> None:
    """Relations of a removed add-on's class are listed in both directions, and other relations return."""
    path, other = get_path(page := add(folder, "Document", "page")), add(folder, "Document", "other")
    api.relation.create(page, other, "relatedItems")
    with install_mock_addon("mock_relation_addon") as addon:
        intids = getUtility(IIntIds)
        relations = [addon.Relation(intids.getId(target)) for target in (other, page)]
        for source, relation in zip((page, other), relations, strict=True):
            _setRelation(source, "custom", relation)
        remove(page)
        for relation in relations:
            getUtility(ICatalog).unindex(relation)
            intids.unregister(relation)
    output = preview_and_commit(app, path)
    losses = [line.split(" (")[0] for line in read_section(output, LOSSES)]
    assert losses == [f"a relation from {path}", f"a relation to {path}"], output
    assert [each.to_object for each in api.relation.get(source=folder["page"])] == [other]


def check_unreadable_last_revision(app: Any, folder: Any) -> None:
    """An earlier, readable revision returns only on request."""
    with install_mock_addon("mock_marker_addon") as addon:
        edit(add(folder, "Document", "old"), "outdated")
        alsoProvides(api.content.rename(folder["old"], "new"), addon.IMarker)
        remove(folder["new"])
    assert "If an add-on was removed" in preview_and_commit(app, f"{get_path(folder)}/new")
    output = preview_and_commit(app, f"{get_path(folder)}/old")
    assert not folder.objectIds(), output
    assert "may have had later changes" in preview_and_commit(app, read_advice(output))
    assert folder["old"].description == "outdated"


def check_failing_storage(app: Any, folder: Any) -> None:
    """A missing record is a leftover, but a storage that fails must cost no data. A mock raises the errors."""
    path, load_state = get_path(page := add(folder, "Document", "page")), Connection.setstate
    IAnnotations(page)["record"] = record = NamedBlobFile(b"data")
    remove(page)
    for error in (ClientDisconnected(), StorageError(), OSError(), POSKeyError(record._p_oid)):

        def load_or_fail(connection: Connection, target: Any, error: Exception = error) -> None:
            if target._p_oid == record._p_oid:
                raise error
            load_state(connection, target)

        with mock.patch.object(Connection, "setstate", load_or_fail), suppress(type(error)):
            assert "the annotation record of" in run_undelete(app, f"{path} --commit")
        assert ("page" in folder) == isinstance(error, POSKeyError), error


def check_checked_in_comment(app: Any, folder: Any) -> None:
    path = get_path(page := add(folder, "Document", "page"))
    add_comment(page)
    api.relation.create(page, add(folder, "Document", "related"), "relatedItems")
    transaction.commit()
    edit(copy := ICheckinCheckoutPolicy(page).checkout(folder), "checked in")
    ICheckinCheckoutPolicy(copy).checkin("")
    add_comment(folder["page"])
    comments = list(IConversation(folder["page"]).keys())
    edit(folder["page"], "last")
    versions = list_versions(folder["page"])
    remove(folder["page"])
    output = preview_and_commit(app, path)
    assert read_section(output, LOSSES) == [], output
    conversation = IConversation(folder["page"])
    assert list(conversation.keys()) == comments != []
    assert aq_base(conversation).__parent__ is aq_base(folder["page"])
    assert list_versions(folder["page"]) == versions


def check_time_before_pack(app: Any, folder: Any) -> None:
    """A revision that a pack has removed is no leftover, so the page must not return without it."""
    path, db = get_path(page := add(folder, "Document", "page")), app._p_jar.db()
    IAnnotations(page)["record"] = record = NamedBlobFile(b"data")
    transaction.commit()
    at = db.lastTransaction().hex()
    record.filename = "changed"
    transaction.commit()
    db.pack()
    remove(page)
    assert "use --backup" in preview_and_commit(app, f"{path} --at {at}")
    assert preview_and_commit(app, path).endswith("Committed.\n")


CHECKS = [value for name, value in list(globals().items()) if name.startswith("check_")]
