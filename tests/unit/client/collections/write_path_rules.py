"""Predicts the outcome of each cell of `write_paths` from five rules, with plain dictionaries and no product code.

1. Records. A member's record has its attributes, its membership and its index entries. A list records its owners,
   and an author records that a foreign key has referred to it. Writing a list writes the members that own it.
2. Reads. Writing a member reads the declaration and the member's author. An added or restored member
   reads its list, and a list reads its former owners. Reverting a collection reads its indexes. A restored BTree
   reads what its root refers to, and the tree of members is so small that these are the members.
3. Conflicts. A commit conflicts if a concurrent commit has written what it writes or reads. Concurrent changes of
   an index are merged, unless rule 2 reads the index.
4. Constraints. No transaction may leave a duplicate value, or a reference to a removed author.
5. Undo. It never changes a declaration. It restores a record that was changed again only if one of the two changes
   affects nothing but index entries, and neither affects membership. A violated constraint is an UndoError.
"""

from copy import deepcopy
from typing import NamedTuple

AUTHORS = ("ada", "bob")


class Refusal(Exception):
    """Its argument is a letter of `write_paths.OUTCOMES`."""


class Transaction(NamedTuple):
    before: dict
    after: dict
    writes: set
    reads: set


def create_thing(n, tags=None, author=None, *, is_member=True):
    return {"n": n, "u": f"u{n}", "s": n, "extra": n, "tags": tags, "author": author, "is_member": is_member}


def create_state():
    state = {"things": {"indexed": ("n", "u", "s", "author")}}
    for n, name in enumerate(("a", "b", "former"), 1):
        state[name] = create_thing(n, f"{name}.tags", "ada" if n == 1 else None, is_member=n < 3)
        state[f"{name}.tags"] = {"items": (f"t{n}",), "owners": {name}}
    state |= {name: {"is_member": True, "is_referred": False} for name in AUTHORS}
    return write(state, {}).after


def list_members(state):
    return {name: record for name, record in state.items() if "n" in record and record["is_member"]}


def describe_change(state, name):
    """Return the fields that a change of `write_paths.CHANGES` sets, by object."""
    a = state["a"]
    author = "bob" if a["author"] == "ada" and a["is_member"] else "ada"
    start = 10 * max(record["n"] for record in list_members(state).values())
    return {
        "key": {"a": {"n": 7}},
        "unique": {"a": {"u": "u7"}},
        "take unique": {"b": {"u": "u7" if a["u"] == "u1" else "u1"}},
        "sorted and text": {"a": {"s": 7}},
        "unindexed": {"a": {"extra": 7}},
        "append": {"a.tags": {"items": (*state["a.tags"]["items"], "x")}},
        "share list": {"b": {"tags": "a.tags"}},
        "former's list": {"former.tags": {"items": (*state["former.tags"]["items"], "x")}},
        "refer": {"a": {"author": "bob"}} if state["bob"]["is_member"] else {},
        "remove author": {author: {"is_member": False}} if state[author]["is_member"] else {},
        "remove": {"a": {"is_member": False}} if a["is_member"] else {},
        "add again": {} if state["former"]["is_member"] else {"former": {"is_member": True}},
        "add and split": {object(): create_thing(start)},
        "new index": {"things": {"indexed": ("n", "u", "s", "author", "extra")}},
    }[name]


def write(before, fields, *, is_restored=False):
    """Return the transaction that sets these fields. This applies rules 1, 2 and 4."""
    after = deepcopy(before, {id(name): name for name in before})
    for name, values in fields.items():
        after[name] = after.get(name, {}) | deepcopy(values)
    members = list_members(after)
    for name, record in after.items():
        if name in members:
            tags = after.get(record["tags"], {"items": (), "owners": set()})
            tags["owners"].add(name)
            after.get(record["author"], {})["is_referred"] = True
            if "things" not in fields or is_restored:  # only a rebuild fills a new index
                record["entries"] = [tags["items"], *(record[each] for each in after["things"]["indexed"])]
        elif "n" in record:
            record["entries"] = None
    writes = {*fields, *(name for name in after if after[name] != before.get(name))}
    owners = {owner for name in writes for owner in after[name].get("owners", ())}
    writes, reads = writes | (owners & members.keys()), owners - members.keys()
    for name in writes & {*members, *list_members(before)}:
        reads.add("things")
        if name in members:
            is_added = name not in list_members(before)
            reads |= {members[name]["author"], members[name]["tags"] if is_restored or is_added else None}
    require_constraints(after)
    return Transaction(before, after, writes, reads - {None})


def require_constraints(state):
    members = list_members(state).values()
    if any(len({record[name] for record in members}) < len(members) for name in ("n", "u")):
        raise Refusal("N")
    if any(record["author"] and not state[record["author"]]["is_member"] for record in members):
        raise Refusal("R")


def list_indexes(state):
    return {
        "index of things": {name: record["entries"] for name, record in list_members(state).items()},
        "index of authors": [state[name]["is_member"] for name in AUTHORS],
    }


def commit(state, transaction, concurrent=None):
    """Return the state after a commit, and after the rebuild of a new index. This applies rules 3 and 4."""
    if concurrent is not None:
        old, new = list_indexes(concurrent.before), list_indexes(state)
        written = {*concurrent.writes, *(name for name in state if state[name] != concurrent.before.get(name))}
        if (transaction.writes | transaction.reads) & {
            *written,
            *(name for name in new if new[name] != old[name]),
        }:
            raise Refusal("C")
    return write(state | {name: transaction.after[name] for name in transaction.writes}, {}).after


def undo(state, undone):
    """Return the transaction that reverses `undone`. This applies rule 5."""
    fields = {}
    for name in undone.writes:
        now, new = state[name], undone.after[name]
        old = undone.before.get(name, new | {"is_member": False})
        ours, theirs = ({key for key in new if new[key] != each[key]} - {"entries"} for each in (old, now))
        if name == "things" or (now != new and ((ours and theirs) or "is_member" in ours | theirs)):
            raise Refusal("U")
        fields[name] = {key: old[key] for key in ours}
    try:
        return write(state, fields, is_restored=True)
    except Refusal:
        raise Refusal("U") from None


def revert(state, start, target):
    """Return the transaction that restores an object and its contents. A member keeps its membership."""
    things = [name for name in state if "n" in state[name] and (name in ("a", "b") or state[name]["is_member"])]
    names = {"member": ["a", "a.tags"], "collection": ["things", *things, "a.tags", "b.tags"], "authors": AUTHORS}
    ignored = {"owners", "is_referred", "entries", *(["is_member"] if target == "member" else [])}
    fields = {}
    for name in names[target]:
        old = start[name] if name in start and name != "former" else state[name] | {"is_member": False}
        if old != state[name]:
            fields[name] = {key: value for key, value in old.items() if key not in ignored}
    made = write(state, fields, is_restored=True)
    reads = {"member": (), "collection": ("things", "index of things"), "authors": ("index of authors",)}[target]
    if target == "collection" and list_members(state).keys() != list_members(start).keys():
        made.reads.update(list_members(start))
    return made._replace(reads=made.reads | {*reads})


def predict_cell(path, timing, first, second):
    """Return the outcome that `write_paths.run_cell` must have."""
    start = state = create_state()
    if path == "revert authors":
        start = write(state, {"bob": {"is_member": False}}).after
    try:
        one = write(state, describe_change(state, first))
        if path != "commit":
            state = commit(state, one)
        if path == "redo":
            state = commit(state, one := undo(state, one))
        two = write(state, describe_change(state, second))
        if timing == "before":
            state = commit(state, two)
        if path in ("undo", "redo"):
            one = undo(state, one)
        elif path == "import":  # the copy is an attribute of b
            one = write(state, {"b": {}})
        elif path != "commit":
            one = revert(state, start, path.split()[1])
        if timing != "before":
            earlier, later = (two, one) if timing == "during" else (one, two)
            commit(commit(state, earlier), later, earlier)
    except Refusal as refusal:
        return refusal.args[0]
    return "."
