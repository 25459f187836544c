"""Describes what a user can observe about Plone's content, through public APIs. Runs inside Plone."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

from Acquisition import aq_base, aq_parent
from plone import api
from plone.app.contentrules.rule import get_assignments
from plone.app.discussion.interfaces import IConversation
from plone.app.redirector.interfaces import IRedirectionStorage
from plone.app.uuid.utils import uuidToObject
from plone.contentrules.engine.interfaces import IRuleStorage
from plone.restapi.behaviors import IBlocks
from plone.restapi.interfaces import IFieldSerializer
from Products.CMFCore.indexing import processQueue
from zc.relation.interfaces import ICatalog
from zope.component import getMultiAdapter, getUtility
from zope.intid.interfaces import IIntIds

#: Facts by the item's path and the fact's name, with a space between them.
Facts = dict[str, str]
#: The catalog's columns that can describe a related image.
IMAGE_COLUMNS = {"image_scales", "image_field", "hasPreviewImage", "getIcon"}


def get_path(item: Any) -> str | None:
    return None if item is None else "/".join(item.getPhysicalPath())


def walk(item: Any) -> Iterator[Any]:
    yield item
    for child in item.contentValues() if item.isPrincipiaFolderish else ():
        yield from walk(child)


def hash_file(item: Any) -> tuple[str, str] | None:
    for field in ("image", "file", "preview_image"):
        if file := getattr(aq_base(item), field, None):
            return file.filename, hashlib.sha256(file.data).hexdigest()
    return None


def find_links(block: dict[str, Any]) -> list[str | None]:
    return [block.get("url"), *(each["@id"] for each in block.get("href", ()))]


def describe_item(site: Any, item: Any) -> dict[str, object]:
    """Return the facts that depend on no other item."""
    base, path, catalog, intids = aq_base(item), get_path(item), site.portal_catalog, getUtility(IIntIds)
    redirects = getUtility(IRedirectionStorage)
    portlets = getattr(base, "__annotations__", {}).get("plone.portlets.contextassignments", {})
    return {
        "uid": (item.UID(), get_path(uuidToObject(item.UID()))),
        "intid": (intids.getId(item), get_path(intids.getObject(intids.getId(item)))),
        "fields": (item.title, item.description, item.Subject(), item.creators),
        "text": getattr(getattr(base, "text", None), "raw", None),
        "blocks": (getattr(base, "blocks", None), getattr(base, "blocks_layout", None)),
        "file": hash_file(item),
        "workflow": (api.content.get_state(item, None), dict(getattr(base, "workflow_history", {}))),
        "dates": (item.created().micros(), item.modified().micros(), str(item.effective()), str(item.expires())),
        "roles": (item.get_local_roles(), getattr(base, "__ac_local_roles_block__", None), item.getOwnerTuple()),
        "permissions": sorted((key, value) for key, value in vars(base).items() if key.endswith("_Permission")),
        "versions": [
            (each.version_id, each.object.title, hash_file(each.object), each.sys_metadata["timestamp"])
            for each in site.portal_repository.getHistory(item, countPurged=False)
        ],
        "index": sorted(
            (name, sorted(map(str, value)) if isinstance(value, list | tuple) else str(value))
            for name, value in catalog.getIndexDataForUID(path).items()
        ),
        "metadata": sorted(
            (name, str(value))
            for name, value in catalog.getMetadataForUID(path).items()
            if name not in IMAGE_COLUMNS
        ),
        "comments": [
            (each.comment_id, each.text, each.in_reply_to, catalog.getrid(get_path(each)) is not None)
            for each in IConversation(item).values()
        ],
        "redirects": sorted((each, redirects.get_full(each)[::2]) for each in redirects.redirects(path)),
        "portlets": {column: list(each.keys()) for column, each in portlets.items() if len(each)},
        "parent": aq_base(vars(base).get("__parent__") or aq_parent(item)) is aq_base(aq_parent(item)),
    }


def describe_links(site: Any, item: Any) -> dict[str, object]:
    """Return the facts that change if another item is deleted."""
    base, intid, relations = aq_base(item), getUtility(IIntIds).getId(item), getUtility(ICatalog)
    metadata = site.portal_catalog.getMetadataForUID(get_path(item))
    blocks = (
        IBlocks.providedBy(item) and getMultiAdapter((IBlocks["blocks"], item, site.REQUEST), IFieldSerializer)()
    )
    return {
        "order": (list(item.objectIds()), getattr(base, "default_page", None)),
        "rendered-text": base.text.output_relative_to(item) if getattr(base, "text", None) else None,
        "rendered-blocks": blocks and [find_links(each) for each in blocks.values()],
        "related-items": [get_path(each.to_object) for each in getattr(base, "relatedItems", None) or ()],
        "images": sorted((name, bool(metadata.get(name))) for name in IMAGE_COLUMNS),
        "outgoing": sorted(
            (each.from_attribute, get_path(each.to_object))
            for each in relations.findRelations({"from_id": intid})
            if not each.isBroken()
        ),
        "incoming": sorted(
            (each.from_attribute, get_path(each.from_object)) for each in relations.findRelations({"to_id": intid})
        ),
    }


def collect_facts(site: Any, folders: list[Any]) -> tuple[Facts, Facts]:
    """Return the facts of `describe_item` and of `describe_links` for all content in `folders`."""
    processQueue()
    items = [item for folder in folders for item in walk(folder)]
    own, links = (
        {f"{get_path(item)} {name}": repr(fact) for item in items for name, fact in describe(site, item).items()}
        for describe in (describe_item, describe_links)
    )
    search = site.portal_catalog.unrestrictedSearchResults
    links["site catalog"] = repr(sorted(each.getPath() for each in search(path=list(map(get_path, folders)))))
    links["site search"] = repr(sorted(each.getPath() for each in search(SearchableText="zebra")))
    links["site rules"] = repr(
        {name: list(get_assignments(rule)) for name, rule in getUtility(IRuleStorage).items()}
    )
    return own, links
