"""Cases for one rule: an item that was copied, moved, reverted or checked out is recovered without a loss."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from plone import api
from plone.app.contentrules.api import assign_rule
from plone.app.contentrules.rule import Rule
from plone.app.discussion.interfaces import IConversation
from plone.app.iterate.interfaces import ICheckinCheckoutPolicy
from plone.app.portlets.portlets import news
from plone.contentrules.engine.interfaces import IRuleStorage
from plone.portlets.interfaces import IPortletAssignmentMapping, IPortletManager
from zope.annotation.interfaces import IAnnotations
from zope.component import getMultiAdapter, getUtility
from zope.lifecycleevent.interfaces import IObjectAddedEvent

from tests.campaigns.plone.recovery.classic import add_comment, edit
from tests.campaigns.plone.recovery.content import add, make_image, make_text
from tests.campaigns.plone.recovery.facts import get_path
from tests.campaigns.plone.recovery.script import LOSSES, read_section, remove, run_undelete


def get_portlets(item: Any) -> Any:
    return getMultiAdapter((item, getUtility(IPortletManager, "plone.rightcolumn")), IPortletAssignmentMapping)


def add_item(folder: Any, kind: str, name: str) -> Any:
    """Add an item with a portlet, a comment and a relation, and with a rule or with versions and a scale."""
    if kind == "Folder":
        assign_rule(item := add(folder, kind, name), "ordinary")
    else:
        item = add(folder, kind, name, image=make_image("red"), text=make_text(folder["target"]))
        item.restrictedTraverse("@@images").scale("image", "thumb")
    get_portlets(item)["news"] = news.Assignment()
    add_comment(item)
    api.relation.create(item, folder["target"], "relatedItems")
    edit(item, "first")
    return item


def check_out(item: Any) -> Any:
    edit(copy := ICheckinCheckoutPolicy(item).checkout(item.__parent__), "working copy")
    return copy


def revert(item: Any) -> Any:
    item.portal_repository.save(item)
    edit(item, "second")
    item.portal_repository.revert(item, item.portal_repository.getHistoryMetadata(item).nextVersionId - 2)
    return item


#: Each function acts on an item, and returns the item to delete.
ACTIONS: dict[str, Callable[[Any], Any]] = {
    "copied": lambda item: api.content.copy(item, item.__parent__["target"]),
    "moved": lambda item: api.content.move(item, item.__parent__["target"]),
    "reverted": revert,
    "working-copy": check_out,
    "checked-in": lambda item: ICheckinCheckoutPolicy(check_out(item)).checkin(""),
}


def describe(item: Any) -> list[object]:
    related = [each.to_path for each in item.relatedItems]
    return [item.description, related, *map(list, (get_portlets(item), IConversation(item), IAnnotations(item)))]


def check_editors_actions(app: Any, folder: Any) -> None:
    folder_type = api.portal.get_tool("portal_types").Folder  # Volto's pages are folders that can be checked out
    folder_type._updateProperty("behaviors", (*folder_type.behaviors, "plone.locking"))
    add(folder, "Folder", "target")
    getUtility(IRuleStorage)["ordinary"] = rule = Rule()
    rule.event = IObjectAddedEvent
    for number, (kind, action) in enumerate(itertools.product(("News Item", "Folder"), ACTIONS)):
        item = ACTIONS[action](add_item(folder, kind, f"{action}-{number}"))
        path, expected = get_path(item), describe(item)
        remove(item)
        output = run_undelete(app, f"{path} --commit")
        assert output.endswith("Committed.\n") and not read_section(output, LOSSES), output
        assert describe(app.unrestrictedTraverse(path)) == expected, path
