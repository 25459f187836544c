"""`Query`, the result of a collection's `find` and `search`."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from persistent import Persistent
from raftstorage.client.collections.index_set import IndexedCollection
from raftstorage.client.collections.query import aggregates
from raftstorage.client.collections.query.aggregates import Groups
from raftstorage.client.collections.query.columns import ListedMembers, Selection
from raftstorage.client.collections.query.composite import plan_with_composites, use_composites
from raftstorage.client.collections.query.conditions import as_condition
from raftstorage.client.collections.query.cursor import FIRST_BATCH_MEMBERS, Cursor
from raftstorage.client.collections.query.deletion import delete_members
from raftstorage.client.collections.query.fields import Field, load_columns
from raftstorage.client.collections.query.fulltext import Ranking, parse
from raftstorage.client.collections.query.ordering import Order, SortField
from raftstorage.client.collections.query.pages import Page, read_page
from raftstorage.client.collections.query.planner import (
    FullScan,
    Plan,
    PlanNode,
    QueryContext,
    plan_and,
    plan_condition,
    plan_not,
    plan_or,
)
from raftstorage.client.collections.text.search_syntax import Term

Member = TypeVar("Member")

UNSLICED = range(sys.maxsize)


class Query(Generic[Member]):
    """A lazy selection of members of a collection, returned by `Collection.find` and `Collection.search`.

    A query is immutable, and runs again each time it is iterated. The operators `&`, `|` and `~` combine queries
    on the same collection.

    Example:
        for book in books.find(author=ada).order_by("title")[:20]: ...

    Args:
        collection: The collection to search. The new query matches all of its members.
    """

    def __init__(self, collection: IndexedCollection[Member]) -> None:
        self._collection = collection
        self._plan: Plan = FullScan
        self._words: tuple[Term, ...] = ()  # search terms by which results are ranked
        self._by: tuple[SortField, ...] | None = None  # None if the order is unspecified
        self._reverse = False
        self._after: Member | None = None
        self._slice = UNSLICED

    # ---- filtering -----------------------------------------------------------------------------------------

    def find(self, **conditions: Any) -> Query[Member]:
        """Return a new query, narrowed to the members that also match all of these conditions.

        Args:
            **conditions: A value or a condition for each attribute, as in `find(author=ada,
                published=between(1990, 1999))`. A container attribute matches if any of its items does.

        Raises:
            TypeError: A value cannot be indexed.
            ValueError: The query has been sliced or follows `after`, or a value is a persistent object that is not
                in a database yet.
        """
        self._require_unsliced("find")
        plans = [plan_condition(name, as_condition(value)) for name, value in conditions.items()]
        return self._replace(_plan=plan_and(self._plan, *plans)) if plans else self

    def search(self, text: str) -> Query[Member]:
        """Return a new query, narrowed by a full-text search. Without `order_by`, the best matches come first.

        Args:
            text: The search, such as `objects "two words" begin* -without`. It may use `and`, `or`, `not` and
                parentheses.

        Raises:
            TypeError: `text` is not a string.
            ValueError: The query has been sliced or follows `after`.
        """
        self._require_unsliced("search")
        found = parse(text)
        return self._replace(_plan=plan_and(self._plan, found.plan), _words=self._words + found.words)

    def __and__(self, other: Query[Member]) -> Query[Member]:
        return self._combine(other, plan_and) if isinstance(other, Query) else NotImplemented

    def __or__(self, other: Query[Member]) -> Query[Member]:
        return self._combine(other, _plan_either) if isinstance(other, Query) else NotImplemented

    def __invert__(self) -> Query[Member]:
        self._require_unsliced("~")
        return self._replace(_plan=plan_not(plan_with_composites(self._plan)), _words=())

    # ---- sorting and paging --------------------------------------------------------------------------------

    def order_by(self, *names: str, reverse: bool = False) -> Query[Member]:
        """Return a new query with sorted results, as in `order_by("author", "-published")`.

        Args:
            *names: The attributes to sort by. A leading "-" means descending. A dotted name such as
                "customer.name" follows a reference, which loads the matching members. Without names, members are
                sorted by id, which is roughly the order of their creation.
            reverse: Whether to reverse the whole order.

        Raises:
            TypeError: A name is not a string.
            ValueError: The query has been sliced or follows `after`.
        """
        self._require_unsliced("order_by")
        for name in names:
            if not isinstance(name, str):
                raise TypeError(f"order_by() requires attribute names, not {name!r}")
        by = tuple(SortField(name.removeprefix("-"), name.startswith("-") != reverse) for name in names)
        return self._replace(_by=by, _reverse=reverse)

    def after(self, member: Member) -> Query[Member]:
        """Return a new query for the members that sort after `member`, for keyset pagination.

        The position comes from the member's current attributes. If those changed since the previous page was read,
        this page skips or repeats members. `page` does not have this problem.

        Args:
            member: The last member of the previous page.

        Raises:
            TypeError: `member` is not a persistent object in a database.
            ValueError: The query has been sliced or already follows `after`.
        """
        self._require_unsliced("after")
        if not isinstance(member, Persistent) or member._p_oid is None:
            raise TypeError(f"after() requires a member of the collection, not {member!r}")
        return self._replace(_after=member)

    def page(self, size: int, cursor: str | None = None) -> Page[Member]:
        """Return one page of the results, with the cursors of the next and the previous page.

        A cursor holds the sort values at the edge of its page, so adding, changing or removing other members does
        not shift the pages. Without `order_by`, the members are sorted by id.

        Args:
            size: The maximum number of members on the page.
            cursor: The `next` or `previous` of an earlier page. None or "" selects the first page.

        Raises:
            InvalidCursor: The cursor was altered, or belongs to another collection or sort order.
            ValueError: `size` is not positive, the query has been sliced or follows `after`, or it is sorted by
                relevance.
        """
        self._require_unsliced("page")
        if self._by is None and self._words:
            raise ValueError(
                "cannot page a search by relevance, which changes with every new member: call order_by(...) "
                "first, or use a slice such as [20:40]"
            )
        scope = QueryContext(self._collection)
        return read_page(scope, self._plan, self._by or (), reverse=self._reverse, size=size, cursor=cursor)

    @overload
    def __getitem__(self, part: int) -> Member: ...
    @overload
    def __getitem__(self, part: slice) -> Query[Member]: ...

    def __getitem__(self, part: int | slice) -> Member | Query[Member]:
        """Return a new query for a slice, as in `query[:20]`, or one member for an index, as in `query[5]`.

        Raises:
            IndexError: The index is beyond the last result.
            ValueError: An index or step is negative.
        """
        given = (part.start, part.stop, part.step) if isinstance(part, slice) else (part,)
        if min(filter(None, given), default=0) < 0:
            raise ValueError(
                "a query does not support negative indexes: reverse it with order_by(..., reverse=True)"
            )
        if isinstance(part, slice):
            return self._replace(_slice=self._slice[part])
        for member in self._replace(_slice=self._slice[part : part + 1]):
            return member
        raise IndexError(f"query index {part} is out of range")

    # ---- results -------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Member]:
        """Yield each currently matching member once, even if the loop changes members. Skips removed members."""
        scope = QueryContext(self._collection)
        yield from Cursor(scope, self._member_ids(scope))

    def first(self) -> Member | None:
        """Return the first matching member, or None if no member matches."""
        return next(iter(self[:1]), None)

    def one(self) -> Member:
        """Return the only matching member.

        Raises:
            LookupError: No member matches, or several do.
        """
        found = list(self[:2])
        if len(found) != 1:
            raise LookupError(
                f"{'several members match' if found else 'no member matches'}, but one() requires exactly one"
            )
        return found[0]

    def count(self) -> int:
        """Return the number of matching members. Loads objects only for conditions that no index covers."""
        scope = QueryContext(self._collection, loads=False)
        if self._slice != UNSLICED or self._after is not None:
            return sum(1 for _ in self._unsorted()._member_ids(scope))
        node = use_composites(scope, self._plan(scope))
        return len(self._collection) if isinstance(node, FullScan) else sum(map(len, node.id_batches()))

    def ids(self) -> list[bytes]:
        """Return the oids of the matching members, in the form that `connection.get` accepts."""
        return [number.to_bytes(8) for number in self._member_ids(QueryContext(self._collection, loads=False))]

    def values(self, *names: str) -> list[dict[str, Any]]:
        """Return some attributes of each matching member, in the query's order. This loads the members.

        Args:
            *names: The attributes. A dotted name such as "customer.name" follows a reference.

        Returns:
            For each member, a dictionary from name to value.

        Raises:
            AttributeError: No member has one of the attributes.
            TypeError: No name was given, or a name is not a string.
        """
        if not names:
            raise TypeError('values() requires attribute names, as in values("number", "total")')
        scope = QueryContext(self._collection, loads=False)
        fields = [Field(scope, name) for name in names]
        member_ids = list(self._member_ids(scope))
        columns = load_columns(scope, fields, member_ids)
        scope.verify_hits([number.to_bytes(8) for number in member_ids[:FIRST_BATCH_MEMBERS]])
        values = [field.values(column) for field, column in zip(fields, columns, strict=True)]
        return [dict(zip(names, row, strict=True)) for row in zip(*values, strict=True)]

    def delete(self) -> int:
        """Remove all matching members from the collection, and return their number.

        Raises:
            StillReferred: A foreign key refers to one of the members. No member was removed.
        """
        scope = QueryContext(self._collection, loads=False)
        return delete_members(scope, self._member_ids(scope))

    if not TYPE_CHECKING:  # Type checkers should reject `len(query)` too.

        def __len__(self):
            # `list(query)` calls this method and ignores the TypeError. A real length would run the query twice.
            raise TypeError("a query has no len(): use query.count(), or list(query) to load the members")

    def __bool__(self) -> bool:
        """Return whether any member matches."""
        one = self._unsorted()._replace(_slice=self._slice[:1])
        return any(True for _ in one._member_ids(QueryContext(self._collection, loads=False)))

    def __contains__(self, member: object) -> bool:
        if self._slice != UNSLICED or self._after is not None:
            return any(each is member for each in self)
        if not isinstance(member, Persistent) or not self._collection._has_member(member):
            return False
        return bool(self._plan(QueryContext(self._collection)).filter_ids([int.from_bytes(member._p_oid)]))

    def explain(self, aggregate: str | None = None) -> str:
        """Describe the query plan, including which conditions use an index.

        Args:
            aggregate: An attribute. If given, describe how `sum`, `avg`, `min`, `max` and `distinct` read it.
        """
        if aggregate is not None:
            return self._select().explain([aggregate])
        scope = QueryContext(self._collection, loads=False)
        node = self._plan(scope)
        return (self._order(scope, node) or use_composites(scope, node)).explain()

    def __repr__(self) -> str:
        return f"<query of {self._collection!r}>"

    # ---- aggregates ----------------------------------------------------------------------------------------

    def sum(self, name: str, *, default: Any = None) -> Any:
        """Return the sum of an attribute over the matching members. A sum of Decimals is exact.

        Args:
            name: The attribute. Members in which it is None are ignored.
            default: The result if there are no values.

        Raises:
            AttributeError: No member has the attribute.
            TypeError: The values are not all numbers or all timedeltas, or they mix float and Decimal.
        """
        return aggregates.add_up(self._select(), (), name, default, is_average=False)[aggregates.ALL_MATCHES]

    def avg(self, name: str, *, default: Any = None) -> Any:
        """Return the average of an attribute over the matching members.

        Args:
            name: The attribute. Members in which it is None are ignored.
            default: The result if there are no values.

        Returns:
            A Decimal for Decimals, a timedelta for timedeltas, a float for other numbers, or `default`.

        Raises:
            AttributeError: No member has the attribute.
            TypeError: The values are not all numbers or all timedeltas, or they mix float and Decimal.
        """
        return aggregates.add_up(self._select(), (), name, default, is_average=True)[aggregates.ALL_MATCHES]

    def min(self, name: str, *, default: Any = None) -> Any:
        """Return the value of an attribute that sorts first among the matching members.

        Args:
            name: The attribute. Members in which it is None are ignored.
            default: The result if there are no values.

        Returns:
            The value as a member holds it, or `default`.

        Raises:
            AttributeError: No member has the attribute.
            TypeError: The attribute is not a single sortable value.
        """
        return aggregates.find_extreme(self._select(), name, default, is_max=False)

    def max(self, name: str, *, default: Any = None) -> Any:
        """Return the value of an attribute that sorts last among the matching members.

        Args:
            name: The attribute. Members in which it is None are ignored.
            default: The result if there are no values.

        Returns:
            The value as a member holds it, or `default`.

        Raises:
            AttributeError: No member has the attribute.
            TypeError: The attribute is not a single sortable value.
        """
        return aggregates.find_extreme(self._select(), name, default, is_max=True)

    def distinct(self, name: str) -> list[Any]:
        """Return the different values of an attribute among the matching members.

        Args:
            name: The attribute. A container contributes each of its items, or None if it is empty.

        Returns:
            The values in ascending order, including None. Of several equal values, such as two spellings under
            `nocase`, the list has the value of the member with the lowest id.

        Raises:
            AttributeError: No member has the attribute.
            TypeError: A value cannot be indexed.
        """
        return aggregates.find_distinct(self._select(), (), name)[aggregates.ALL_MATCHES]

    def group_by(self, *names: str) -> Groups:
        """Group the matching members for an aggregate, as in `group_by("status").sum("total")`.

        Args:
            *names: The attributes to group by. A member whose attribute is a container belongs to the group of
                each item. A dotted name such as "customer.country" follows a reference.

        Returns:
            The groups. The query runs when one of their methods is called.

        Raises:
            TypeError: No name was given.
        """
        if not names:
            raise TypeError('group_by() requires attribute names, as in group_by("status")')
        return Groups(self._select, names)

    # ---- execution -----------------------------------------------------------------------------------------

    def _member_ids(self, scope: QueryContext) -> Iterator[int]:
        node = self._plan(scope)
        order = self._order(scope, node)
        found = (
            chain.from_iterable(use_composites(scope, node).id_batches()) if order is None else order.member_ids()
        )
        return islice(found, self._slice.start, self._slice.stop, self._slice.step)

    def _order(self, scope: QueryContext, node: PlanNode) -> Order | Ranking | None:
        if self._by is not None:
            limit = math.inf if self._slice.stop == UNSLICED.stop else self._slice.stop
            order = Order(scope, node, self._by, reverse=self._reverse, limit=limit)
            if self._after is not None:
                order.start_after(order.position_of(self._after))
            return order
        if self._words:
            return Ranking(scope, use_composites(scope, node), self._words, after=self._after)
        if self._after is not None:
            raise ValueError("after() requires a sort order: call order_by(...) first")
        return None

    def _select(self) -> Selection:
        """Run the query for an aggregate."""
        scope = QueryContext(self._collection, loads=False)
        if self._slice != UNSLICED or self._after is not None:
            return Selection(scope, ListedMembers(list(self._member_ids(scope))))
        return Selection(scope, self._plan(scope))

    def _combine(self, other: Query[Member], join: Callable[..., Plan]) -> Query[Member]:
        for each in (self, other):
            each._require_unsliced("& and |")
        if self._collection is not other._collection:
            raise ValueError(f"cannot combine {self!r} and {other!r}: they search different collections")
        first = self if self._by is not None else other
        return self._replace(
            _plan=join(self._plan, other._plan),
            _words=self._words + other._words,
            _by=first._by,
            _reverse=first._reverse,
        )

    def _unsorted(self) -> Query[Member]:
        """Return a query with the same number of results, without sorting if that is possible."""
        return self if self._after is not None else self._replace(_by=None, _words=())

    def _require_unsliced(self, operation: str) -> None:
        if self._slice != UNSLICED or self._after is not None:
            raise ValueError(f"{operation} cannot follow a slice or after(...): apply those last")

    def _replace(self, **changes: Any) -> Query[Member]:
        """Return a copy of the query with the given attributes replaced."""
        made = object.__new__(type(self))
        vars(made).update(vars(self), **changes)
        return made


def _plan_either(*plans: Plan) -> Plan:
    return plan_or(*map(plan_with_composites, plans))
