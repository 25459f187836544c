"""Edits the site /Plone at random, and writes its own answers to the file ANSWERS. Run it with `zconsole run`."""

import json
import os
import random
import re
from datetime import datetime
from pathlib import Path

import pytz
import transaction
from AccessControl.SecurityManagement import newSecurityManager
from Acquisition import aq_base
from plone import api
from plone.app.textfield.value import RichTextValue
from plone.app.uuid.utils import uuidToObject
from plone.namedfile.file import NamedBlobFile
from Testing.makerequest import makerequest
from z3c.relationfield import RelationValue
from zope.component import getUtility
from zope.component.hooks import setSite
from zope.globalrequest import setRequest
from zope.intid.interfaces import IIntIds
from zope.lifecycleevent import modified

USERS = ("ann", "bob", "o'neil")
STEPS = 220

rng = random.Random(os.environ["SEED"])
root = makerequest(globals()["app"])  # set by zconsole
site = root.Plone
setSite(site)
setRequest(root.REQUEST)


def list_items(folder=site):
    return [each for child in folder.contentValues() for each in (child, *list_children(child))]


def list_children(item):
    return list_items(item) if item.portal_type == "Folder" else []


def choose(*types):
    return rng.choice([each for each in list_items() if not types or each.portal_type in types])


def choose_folder():
    return rng.choice([site, choose("Folder")])


def create(kind=None, folder=None):
    kind = kind or rng.choice(["Folder", "Document", "Document", "File", "Event"])
    folder = choose_folder() if folder is None else folder
    fields = {}
    if kind == "File":
        fields["file"] = NamedBlobFile(rng.randbytes(rng.randrange(1, 9000)), filename="data.bin")
    if kind == "Event":
        fields["start"] = fields["end"] = pytz.timezone("Europe/Berlin").localize(datetime(2027, 7, 1, 10))
    api.content.create(folder, kind, f"item-{rng.randrange(10**9)}", "An item", **fields)


def edit():
    page = choose("Document")
    links = "".join(f'<a href="../resolveuid/{choose().UID()}{rng.choice(["", "/view"])}">x</a>' for _ in range(2))
    page.text = RichTextValue(links, "text/html", "text/x-html-safe")
    page.relatedItems = [RelationValue(getUtility(IIntIds).getId(choose())) for _ in range(rng.randrange(6))]
    modified(page)


def replace_file():
    file = choose("File")
    file.file = NamedBlobFile(rng.randbytes(rng.randrange(1, 9000)), filename="data.bin")
    modified(file)


def change_state():
    item = choose("Document", "Folder")
    api.content.transition(item, rng.choice(site.portal_workflow.getTransitionsFor(item))["id"])


def move(operation=api.content.move):
    item, folder = choose(), choose_folder()
    if aq_base(item) not in map(aq_base, folder.aq_chain) and item.getId() not in folder:
        operation(item, folder)


def delete():
    item = choose()
    if len(list_children(item)) < 5 and item.getId().startswith("item-"):
        api.content.delete(item, check_linkintegrity=False)


def log_in(name):
    newSecurityManager(None, site.acl_users.getUserById(name).__of__(site.acl_users))


def edit_site():
    site.portal_types.File.behaviors += ("plone.versioning",)
    repository = site.portal_repository
    repository.setVersionableContentTypes([*repository.getVersionableContentTypes(), "File"])
    repository.addPolicyForContentType("File", "at_edit_autoversion")
    for name in USERS:
        site.acl_users.userFolderAddUser(name, "a-long-password", ["Manager"], [])
    log_in(USERS[0])
    for kind in ("Folder", "Document", "File"):
        api.content.create(site, kind, kind.lower() + "-0")
    site["file-0"].file = NamedBlobFile(b"x", filename="data.bin")
    actions = {
        create: 9,
        edit: 6,
        replace_file: 2,
        change_state: 2,
        move: 2,
        lambda: move(api.content.copy): 0.5,
        lambda: api.content.rename(choose(), f"renamed-{rng.randrange(10**9)}"): 0.5,
        delete: 3,
    }
    for action in rng.choices(list(actions), list(actions.values()), k=STEPS):
        log_in(rng.choice(USERS))
        action()
        transaction.commit()


def break_link_and_relation():
    """Give every seed a row in both reports."""
    page = choose("Document")
    target = api.content.create(site, "Document", "deleted")
    page.text = RichTextValue(f'<a href="resolveuid/{target.UID()}">x</a>', "text/html", "text/x-html-safe")
    page.relatedItems = [RelationValue(getUtility(IIntIds).getId(target))]
    modified(page)
    transaction.commit()
    api.content.delete(target, check_linkintegrity=False)
    transaction.commit()


def find_last_editor(item):
    history = site.portal_repository.getHistoryMetadata(item)
    if not history:
        return None
    return history.retrieve(history.getLength(False) - 1, False)["metadata"]["sys_metadata"]["principal"]


def measure_old_files(item):
    """Return the size of the blobs that only the item's versions have."""
    files = [each.object.file for each in site.portal_repository.getHistory(item)]
    sizes = {each.data: each.getSize() for each in files if each and each.data != item.file.data}
    return sum(sizes.values())


def describe_item(item):
    text = getattr(aq_base(item), "text", None)
    relations = getattr(aq_base(item), "relatedItems", [])
    file = item.file if item.portal_type == "File" else None
    parts = [
        item,
        getattr(aq_base(item), "workflow_history", None),
        text and text._raw_holder,
        file and file._blob,
    ]
    uids = re.findall(r"resolveuid/(\w+)", text.raw if text else "")
    return {
        "type": item.portal_type,
        "review_state": site.portal_workflow.getInfoFor(item, "review_state", None),
        "editor": find_last_editor(item),
        "oids": [each._p_oid.hex() for each in (*parts, *relations) if each is not None],
        "blob_size": file.getSize() if file else 0,
        "old_blob_size": measure_old_files(item) if file else 0,
        "broken_links": sorted({uid for uid in uids if uuidToObject(uid, unrestricted=True) is None}),
        "broken_relations": sorted(each.to_path for each in relations if each.to_object is None),
        "start": item.start.timestamp() if item.portal_type == "Event" else None,
    }


edit_site()
break_link_and_relation()
indexes = site.portal_catalog._catalog.indexes
tools = {
    "/Plone/portal_catalog/Indexes/UID": indexes["UID"]._index,
    "/Plone/portal_registry": site.portal_registry.records._values._firstbucket,
    "/Plone/portal_catalog/Indexes/SearchableText": indexes["SearchableText"].index._wordinfo,
    "/Plone/portal_catalog": site.portal_catalog._catalog.data,
    "/Plone/acl_users/source_users": site.acl_users.source_users._user_passwords,
    "/Plone/++etc++site/five.intid.intid.IntIds": getUtility(IIntIds).refs,
}
answers = {
    "items": {"/".join(item.getPhysicalPath()): describe_item(item) for item in list_items()},
    "tools": {path: part._p_oid.hex() for path, part in tools.items()},
}
Path(os.environ["ANSWERS"]).write_text(json.dumps(answers))
