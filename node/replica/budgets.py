"""The limits that a node's databases share, so that more databases do not need more memory.

A `Budget` counts the use of one queue or resource by the whole node, and a `Share` counts the use by one database.
With several databases, a database may take more only while it uses less than is still free. One busy database
therefore gets half of a limit, and n equally busy databases get 1/(n + 1) each. The rest stays free for the other
databases, even if the busy ones never release anything. This is the "dynamic threshold" rule of shared-memory
switches. A node with a single database gives it the whole limit.
"""

from __future__ import annotations

from raftstorage.node.replica.admission import Amount, UsageCounter


class Budget(UsageCounter):
    """The use of one resource by all databases of a node. Only its shares change the counts."""

    __slots__ = ("is_shared",)

    def __init__(self) -> None:
        super().__init__()
        #: Whether the node has more than one database.
        self.is_shared = False


class Share(UsageCounter):
    """The use of a budget by one database. Without a `budget`, the database is the only user."""

    __slots__ = ("budget",)

    def __init__(self, budget: Budget | None = None) -> None:
        super().__init__()
        self.budget = budget or Budget()

    def add(self, size: int, items: int = 1) -> None:
        budget = self.budget
        self.items += items
        self.bytes += size
        budget.items += items
        budget.bytes += size

    def remove(self, size: int, items: int = 1) -> None:
        budget = self.budget
        self.items -= items
        self.bytes -= size
        budget.items -= items
        budget.bytes -= size

    def clear(self) -> None:
        self.remove(self.bytes, self.items)

    @property
    def charged(self) -> Amount:
        """The amount to compare with the limit: the node's use, plus this database's use if there are others."""
        budget = self.budget
        if budget.is_shared:
            return Amount(budget.items + self.items, budget.bytes + self.bytes)
        return Amount(budget.items, budget.bytes)

    def reaches(self, bound: Amount) -> bool:
        """Return whether this database has used up its share of the node's limit `bound`."""
        budget = self.budget
        if budget.is_shared:
            return budget.items + self.items >= bound.items or budget.bytes + self.bytes >= bound.bytes
        return budget.items >= bound.items or budget.bytes >= bound.bytes

    def fits_window(self, window: Amount) -> bool:
        """Return whether this database may add an entry to a window of unapplied log entries that all share.

        Every database may have one entry in the window, so that no database waits for another to finish.
        """
        return not self.items or not self.budget.reaches(window)


class Budgets:
    """All budgets of one node. Each component that uses a budget also defines its limit."""

    def __init__(self) -> None:
        self.sessions = Budget()
        self.direct_streams = Budget()
        self.parked_reads = Budget()
        self.read_barriers = Budget()
        #: Requests that wait for a new leader to become ready.
        self.deferred = Budget()
        #: Transactions that wait for their Finish, for a lock, for their conflict check, and to be applied.
        self.voted, self.waiting, self.checking, self.proposed = Budget(), Budget(), Budget(), Budget()
        #: Participants of joint commits that wait for the other participants.
        self.joining = Budget()
        self.merge_locks = Budget()
        self.reservations = Budget()
        #: The parts of large transactions that have no Vote or Commit yet.
        self.parts = Budget()
        #: The memory of those parts, and the share of it that their indexes take.
        self.part_memory = Budget()
        self.part_indexes = Budget()
        #: Blob chunks that are not in the log yet.
        self.uploads = Budget()
        #: Blob chunks, and fragments of large transactions, that are in the log but not yet applied.
        self.upload_window, self.fragment_window = Budget(), Budget()

    @property
    def is_shared(self) -> bool:
        """Whether the node has more than one database."""
        return self.sessions.is_shared

    @is_shared.setter
    def is_shared(self, value: bool) -> None:
        for budget in vars(self).values():
            budget.is_shared = value
