"""Decides and reports who may see recovered content.

An item keeps its stored permissions, unless its workflow has changed. The report is read from the recovered items
in their new folder, so it does not depend on why an item is visible.
"""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from AccessControl.PermissionRole import rolesForPermissionOn
from Acquisition import aq_chain, aq_parent
from DateTime import DateTime
from Products.DCWorkflow.utils import modifyRolesForGroup, modifyRolesForPermission
from raftstorage.ops.plone.content import get_path
from raftstorage.proto.util.text import format_count
from zope.component import hooks


def is_public(item: Any, permission: str = "View") -> bool:
    return "Anonymous" in rolesForPermissionOn(permission, item)


def describe_grants(workflow: Any, item: Any) -> object:
    """Return a comparable description of the access that `workflow` gives `item` in its state."""
    if (state := workflow._getWorkflowStateOf(item)) is None:
        return workflow.getId()
    permissions = {name: state.getPermissionInfo(name) for name in workflow.permissions}
    return (
        workflow.getId(),
        state.getId(),
        {name: (bool(each["acquired"]), set(each["roles"])) for name, each in permissions.items()},
        {group: set(state.getGroupInfo(group)) for group in workflow.getGroups()},
    )


def apply_changed_workflow(old_site: Any, old: Any, site: Any, new: Any) -> str | None:
    """Apply the present workflows to `new` if they differ from those of `old`, and describe the change.

    Plone does not record how an administrator mapped the states. An item therefore keeps its state if the present
    workflow has a state with that id, and gets the initial state otherwise.
    """
    with hooks.site(old_site):  # Plone looks up a folder's workflow policy in the active site
        former = old_site.portal_workflow.getWorkflowsFor(old)
    tool = site.portal_workflow
    present = tool.getWorkflowsFor(new)
    if [describe_grants(each, old) for each in former] == [describe_grants(each, new) for each in present]:
        return None
    for workflow in former:
        for permission in workflow.permissions:
            modifyRolesForPermission(new, permission, [])  # a list means that the permission is acquired
        for group in workflow.getGroups():
            modifyRolesForGroup(new, group, (), workflow.getRoles())
    states = {each.getId(): each._getWorkflowStateOf(old, id_only=True) for each in former}
    for workflow in present:
        state = states.get(workflow.getId(), next(iter(states.values()), None))
        if state not in workflow.states.objectIds():
            state = workflow.initial_state
        # This also overrides a state from an earlier period in which the item had this workflow.
        if state != states.get(workflow.getId()):
            status = {"action": None, "actor": None, "comments": "State remapped by undelete", "time": DateTime()}
            tool.setStatusOf(workflow.getId(), new, status | {workflow.state_var: state})
        workflow.updateRoleMappingsFor(new)
    return f"{get_path(new)}: was {format_states(former, old)}, is now {format_states(present, new)}"


def format_states(workflows: list[Any], item: Any) -> str:
    states = (f"{each._getWorkflowStateOf(item, id_only=True)} in {each.getId()}" for each in workflows)
    return " and ".join(states) or "without a workflow"


def describe_public(items: Iterable[Any], formerly_private: set[str]) -> Iterator[str]:
    """Yield a line for each item that anonymous users can see. `formerly_private` has paths of `items`."""
    for item in items:
        path = get_path(item)
        if not is_public(item):
            if is_public(item, "Access contents information"):
                yield f"{path} (only in listings and searches)"
        elif path in formerly_private:
            yield f"{path} (was NOT public before)"
        else:
            yield path if is_public(aq_parent(item)) else f"{path} (its folder is NOT public)"


def describe_local_roles(site: Any, items: Iterable[Any]) -> Iterator[str]:
    """Yield a line for each user or group that has local roles on an item.

    Every item has an owner, so the items on which a user has only that role share one line, after all others.
    """
    user_folders = [each.acl_users for each in aq_chain(site) if hasattr(each, "acl_users")]

    @functools.cache
    def describe_holder(name: str) -> str:
        is_user = any(each.getUserById(name) is not None for each in user_folders)
        is_known = is_user or site.acl_users.getGroupById(name) is not None
        return name if is_known else f"{name} (no such user or group was found)"

    owned_items: Counter[str] = Counter()
    for item in items:
        for name, roles in item.get_local_roles():
            if set(roles) == {"Owner"}:
                owned_items[name] += 1
            else:
                yield f"{get_path(item)}: {', '.join(sorted(roles))} for {describe_holder(name)}"
    for name, count in owned_items.most_common():
        yield f"{format_count(count, 'item')}: Owner for {describe_holder(name)}"
