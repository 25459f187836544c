"""A seeded model test: editors change real Plone, and an operator recovers items by any path that they ever had.

The model records the editors' actions. It reads nothing from Plone or the history, and says which items must
return, in which version, and who may see them. After a refusal, the operator follows the message's advice.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import transaction
from AccessControl.PermissionRole import rolesForPermissionOn
from AccessControl.users import nobody
from plone import api
from plone.app.workflow.remap import remap_workflow
from plone.namedfile.file import NamedBlobFile
from zope.lifecycleevent import modified

from tests.campaigns.plone.recovery import content, facts
from tests.campaigns.plone.recovery.script import (
    ITEMS,
    LOSSES,
    PUBLIC,
    ROLES,
    WORKFLOWS,
    preview_and_commit,
    read_advice,
    read_section,
    remove,
)

STEPS_PER_SEED = 120
#: There are few names, so that paths are often reused.
NAMES = ("a", "b", "c")
SIMPLE = "simple_publication_workflow"
#: Who may view an item, by its workflow and state. The first state is the initial state.
AUDIENCES = {
    SIMPLE: {"private": "readers", "published": "anyone"},
    "plone_workflow": {"visible": "anyone", "private": "readers", "published": "anyone"},
    "intranet_workflow": {"internal": "members", "private": "readers", "external": "anyone"},
    "": {"": "inherited"},
}


@dataclass(eq=False)
class Item:
    """An item as it is now, or as it was when it was last deleted."""

    kind: str
    name: str
    parent: Item | None
    text: str
    workflow: str
    state: str
    #: Whether bob has the local role Reader.
    is_shared: bool = False
    #: Whether an administrator has overridden the workflow, so that only managers may view the item.
    is_closed: bool = False
    deleted_at: int | None = None
    last_path: str = ""

    @property
    def path(self) -> str:
        return f"{self.parent.path if self.parent else '/classic'}/{self.name}"

    @property
    def chain(self) -> list[Item]:
        return [self, *(self.parent.chain if self.parent else ())]

    @property
    def viewers(self) -> set[str]:
        audiences = ("managers" if each.is_closed else AUDIENCES[each.workflow][each.state] for each in self.chain)
        return {
            "anyone": {"anonymous", "ann", "bob"},
            "members": {"ann", "bob"},
            "readers": {"bob"} if any(each.is_shared for each in self.chain) else set(),
            "managers": set(),
        }[next((each for each in audiences if each != "inherited"), "anyone")]


class Run:
    """One seed's actions, in a folder of its own. `counts` records the situations that occurred."""

    def __init__(self, app: Any, site: Any, seed: int, counts: Counter[str]) -> None:
        self._app, self._site, self._random, self._counts = app, site, random.Random(seed), counts
        self._time = 0
        self._workflows = {"Folder": SIMPLE, "Document": SIMPLE, "File": ""}
        self._root = Item("Folder", f"seed-{seed}", None, "", SIMPLE, "private")
        self._items = [self._root]
        #: The items that have had each path. The latest is first.
        self._occupants: dict[str, list[Item]] = {}
        remap_workflow(site, ["Folder", "Document"], (SIMPLE,))
        content.add(site, "Folder", self._root.name)

    def run(self) -> None:
        weights = {
            self._add: 6, self._edit: 3, self._move: 5, self._transition: 3, self._share: 1, self._close: 1,
            self._change_workflow: 2, self._delete: 4, self._recover_by_path: 4,
        }  # fmt: skip
        for _ in range(STEPS_PER_SEED):
            (action,) = self._random.choices(list(weights), list(weights.values()))
            action(self._random.choice(list(self._walk(self._root))))
            self._commit()
        remove(self._get(self._root))

    def _get(self, item: Item) -> Any:
        return self._app.unrestrictedTraverse(item.path)

    def _walk(self, item: Item) -> Iterator[Item]:
        """Yield a live item and its contents, or a deleted item and the contents last deleted with it."""
        yield item
        for each in self._items:
            if each.parent is item and each.deleted_at == item.deleted_at:
                yield from self._walk(each)

    def _find_live(self, path: str) -> Item | None:
        return next((each for each in self._walk(self._root) if each.path == path), None)

    def _choose_free_path(self, moving: Item | None = None) -> tuple[Item, str]:
        folders = [each for each in self._walk(self._root) if each.kind == "Folder" and moving not in each.chain]
        folder = self._random.choice(folders)
        free = [name for name in NAMES if not self._find_live(f"{folder.path}/{name}")]
        return folder, self._random.choice(free or [f"n{self._time}"])

    def _commit(self) -> None:
        transaction.commit()
        self._time += 1
        for item in self._walk(self._root):
            self._occupants[item.path] = list(dict.fromkeys([item, *self._occupants.get(item.path, ())]))

    def _add(self, _: Item) -> None:
        (folder, name), kind = self._choose_free_path(), self._random.choice(["Folder", *self._workflows])
        workflow, text = self._workflows[kind], f"text {self._time}"
        fields = {"file": NamedBlobFile(b"data", filename="data.txt")} if kind == "File" else {}
        self._get(folder).invokeFactory(kind, name, description=text, **fields)
        self._items.append(Item(kind, name, folder, text, workflow, next(iter(AUDIENCES[workflow]))))

    def _edit(self, item: Item) -> None:
        self._get(item).description = item.text = f"text {self._time}"
        modified(self._get(item))

    def _move(self, item: Item) -> None:
        if item.parent is not None:
            folder, name = self._choose_free_path(item)
            self._get(item.parent).manage_renameObject(item.name, "moving")
            if folder is not item.parent:
                self._get(folder).manage_pasteObjects(self._get(item.parent).manage_cutObjects(["moving"]))
            self._get(folder).manage_renameObject("moving", name)
            item.parent, item.name = folder, name

    def _transition(self, item: Item) -> None:
        if states := [each for each in AUDIENCES[item.workflow] if each != item.state]:
            item.state, item.is_closed = self._random.choice(states), False
            api.content.transition(self._get(item), to_state=item.state)

    def _share(self, item: Item) -> None:
        item.is_shared = not item.is_shared
        change = api.user.grant_roles if item.is_shared else api.user.revoke_roles
        change("bob", obj=self._get(item), roles=["Reader"])

    def _close(self, item: Item) -> None:
        if item.workflow:
            item.is_closed = True
            for permission in ("View", "Access contents information"):
                self._get(item).manage_permission(permission, ["Manager"], acquire=False)

    def _change_workflow(self, _: Item) -> None:
        kind = self._random.choice(["Folder", "Document"])
        former = self._workflows[kind]
        self._workflows[kind] = workflow = self._random.choice([each for each in AUDIENCES if each != former])
        states = {each or None: self._random.choice(list(AUDIENCES[workflow])) for each in AUDIENCES[former]}
        remap_workflow(self._site, [kind], (workflow,) if workflow else (), states)  # as the control panel does
        for item in self._walk(self._root):
            if item.kind == kind:
                item.workflow, item.state, item.is_closed = workflow, states[item.state or None], False

    def _delete(self, item: Item) -> None:
        if item is not self._root:
            remove(self._get(item))
            for each in list(self._walk(item)):
                each.deleted_at, each.last_path = self._time, each.path

    def _recover_by_path(self, _: Item) -> None:
        self._commit()
        paths = [path for path, items in self._occupants.items() if any(each.deleted_at for each in items)]
        if not paths:
            return
        path = self._random.choice(paths if self._random.random() < 0.9 else list(self._occupants))
        if deleted := [each for each in self._occupants[path] if each.deleted_at]:
            item = next((each for each in deleted if each.last_path == path), deleted[0])
            self._counts["earlier paths"] += item.last_path != path
            self._counts["reused paths"] += len(self._occupants[path]) > 1
            self._recover(item, path)
        else:
            output = preview_and_commit(self._app, path)
            assert "has no deleted item" in output, output
            assert all(f"it is now at {each.path}." in output for each in self._occupants[path]), output
            self._counts["paths of live items"] += 1

    def _recover(self, item: Item, arguments: str) -> None:
        """Run the script with `arguments`, which must select `item`, and follow its advice until it is back."""
        assert item.parent is not None
        output = preview_and_commit(self._app, arguments)
        if (path := arguments.split()[0]) != item.last_path:
            assert f"was moved from {path} to {item.last_path}." in output, output
        stopgap = None if item.parent.deleted_at else self._find_live(item.path)
        if not (stopgap or item.parent.deleted_at):
            self._check_recovery(item, output)
            return
        assert (f"{item.path} is in use" if stopgap else "is deleted too") in output, output
        if self._random.random() < 0.4:
            self._counts["other destinations"] += 1
            item.parent, item.name = self._choose_free_path()
            self._check_recovery(item, preview_and_commit(self._app, f"{arguments} --to {item.path}"))
            return
        self._counts["renamed stopgaps" if stopgap else "deleted parents"] += 1
        if stopgap:
            self._move(stopgap)
            self._commit()
        else:
            self._recover(item.parent, read_advice(output))
        if item.deleted_at:
            self._recover(item, arguments)

    def _check_recovery(self, item: Item, output: str) -> None:
        items = list(self._walk(item))
        changed = [each for each in items if each.workflow != self._workflows[each.kind]]
        for each in changed:
            each.workflow, each.is_closed = self._workflows[each.kind], False
            if each.state not in AUDIENCES[each.workflow]:
                each.state = next(iter(AUDIENCES[each.workflow]))
        for each in items:
            each.deleted_at = None
        self._commit()

        public = [each for each in items if "anonymous" in each.viewers]
        for heading, expected in ((ITEMS, items), (WORKFLOWS, changed), (PUBLIC, public)):
            listed = [line.split()[0].rstrip(":") for line in read_section(output, heading)]
            assert sorted(listed) == sorted(each.path for each in expected), f"{heading}: {expected}\n{output}"
        shared = {f"{each.path}: Reader for bob" for each in items if each.is_shared}
        assert {line for line in read_section(output, ROLES) if "bob" in line} == shared, output
        search = self._site.portal_catalog.unrestrictedSearchResults
        found = {brain.getPath() for brain in search(path=item.path, allowedRolesAndUsers="Anonymous")}
        assert found == {each.path for each in public}, output
        site = {facts.get_path(each): self._observe(each) for each in facts.walk(self._get(self._root))}
        model = {each.path: (each.text, each.state, each.viewers) for each in self._walk(self._root)}
        assert site == model, f"found {site}\nexpected {model}\n{output}"
        self._counts["recoveries"] += 1
        self._counts["changed workflows"] += len(changed)
        self._counts["public items"] += len(public)
        self._counts["excluded children"] += sum("any contents" in line for line in read_section(output, LOSSES))

    def _observe(self, real: Any) -> tuple[str, str, set[str]]:
        vars(self._app.REQUEST).pop("__annotations__", None)  # Plone caches local roles there
        users = {"anonymous": nobody} | {name: self._site.acl_users.getUserById(name) for name in ("ann", "bob")}
        viewers = {name for name, user in users.items() if user.allowed(real, rolesForPermissionOn("View", real))}
        return real.description, api.content.get_state(real, ""), viewers


def run_seeds(app: Any, site: Any, seeds: Iterable[int]) -> None:
    counts: Counter[str] = Counter()
    site.portal_catalog.clearFindAndRebuild()  # a change of workflow fails on the stale entries that Plone leaves
    for seed in seeds:
        print(f"seed {seed}", flush=True)
        Run(app, site, seed, counts).run()
    print("the site matches the model:", ", ".join(f"{count} {name}" for name, count in counts.most_common()))
