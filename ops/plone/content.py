"""Finds Plone content, in the live site or in a snapshot of its history."""

from collections.abc import Iterator
from typing import Any

from Acquisition import aq_base, aq_chain
from plone.base.interfaces import IPloneSiteRoot
from plone.dexterity.interfaces import IDexterityContent
from raftstorage.ops.plone.errors import Refusal
from zope.component.interfaces import ISite

#: The annotation that has an item's comments.
CONVERSATION_KEY = "plone.app.discussion:conversation"
#: The child that has a folder's workflow policy. It has nothing for visitors to see.
WORKFLOW_POLICY_ID = ".wf_policy_config"


def is_content(item: Any) -> bool:
    """Return whether `item` is content, without loading it."""
    return bool(IDexterityContent.implementedBy(type(aq_base(item))))


def get_path(item: Any) -> str:
    return "/".join(item.getPhysicalPath())


def get_annotation(item: Any, key: str) -> Any:
    return getattr(aq_base(item), "__annotations__", {}).get(key, {})


def traverse(item: Any, path: str) -> Any:
    """Follow `path` without acquisition or redirects. Return None if nothing is there."""
    for name in filter(None, path.split("/")):
        item = item._getOb(name, None) if hasattr(aq_base(item), "_getOb") else None
    return item


def walk(item: Any) -> Iterator[Any]:
    """Yield a content item and all content below it."""
    yield item
    for child in item.objectValues() if item.isPrincipiaFolderish else ():
        if is_content(child):
            yield from walk(child)


def walk_objects(item: Any) -> Iterator[Any]:
    """Yield `item` and all objects below it, also those that are not content, such as Zope's files and scripts."""
    yield item
    for name in item.objectIds() if getattr(aq_base(item), "isAnObjectManager", False) else ():
        if name != WORKFLOW_POLICY_ID and hasattr(aq_base(child := item._getOb(name)), "getPhysicalPath"):
            yield from walk_objects(child)


def find_site(app: Any, path: str) -> Any:
    """Return the Plone site that `path` leads into."""
    site, item = None, app
    for name in path.split("/"):
        if (item := traverse(item, name)) is None:
            break
        if item._p_jar is not app._p_jar:
            raise Refusal(f"{get_path(item)} is in a mounted database, whose history this script cannot search")
        if IPloneSiteRoot.providedBy(item):
            site = item
    if site is None or site is item:
        raise Refusal("the path is not below a Plone site. Begin it with the site's id, as in /Plone/news")
    return site


def list_comments(item: Any) -> list[Any]:
    conversation = get_annotation(item, CONVERSATION_KEY)
    return list(conversation.__of__(item).values()) if conversation else []


def find_live(site: Any, **query: object) -> Any:
    """Return an existing item that matches the catalog query, or None."""
    catalog = site.portal_catalog
    for path in [brain.getPath() for brain in catalog.unrestrictedSearchResults(**query)]:
        if (found := traverse(site.getPhysicalRoot(), path)) is not None:
            return found
        catalog.uncatalog_object(path)  # a deletion can leave a stale entry
    return None


def list_registries(folder: Any) -> list[Any]:
    """Return the component registry in effect in `folder`, and its parts. A subsite's registry extends them."""
    manager = next(filter(ISite.providedBy, aq_chain(folder))).getSiteManager()
    return [manager, manager.adapters, manager.utilities]


def list_tools(old_site: Any, site: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the objects of `old_site` that any item may refer to, each with its counterpart in `site`."""
    for name, tool in old_site._tree.items():  # objectItems() would open a mounted catalog
        if name in site._tree and not is_content(tool):
            yield tool, site._tree[name]
    yield old_site, site
    yield from zip(list_registries(old_site), list_registries(site), strict=True)
    yield old_site.portal_historiesstorage._getZVCRepo(), site.portal_historiesstorage._getZVCRepo()
