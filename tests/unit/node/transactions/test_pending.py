"""Memory accounting of pending transactions."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from raftstorage.node.replica.admission import Amount
from raftstorage.node.transactions.pending import PendingTable, PendingTransaction
from raftstorage.proto import storage_pb2 as pb

from tests.support.fuzzing import explore


def test_usage_is_counted_per_owner() -> None:
    @given(
        steps=st.lists(
            st.tuples(st.sampled_from(["put", "pop", "clear"]), st.integers(0, 5), st.sampled_from("ab")),
            max_size=40,
        )
    )
    def any_steps(steps: list[tuple[str, int, str]]) -> None:
        held = PendingTable()
        plain: dict[bytes, tuple[str, int]] = {}
        for number, (step, key, owner) in enumerate(steps):
            transaction_id = bytes([key])
            if step == "put":
                transaction = pb.Transaction()
                held[transaction_id] = PendingTransaction(
                    owner, transaction_id, transaction, bytes(number), lambda event: None, is_vote=True
                )
                plain.pop(transaction_id, None)  # insertion order is kept, because leases expire in that order
                plain[transaction_id] = (owner, number)
            elif step == "pop":
                found = held.pop(transaction_id, None)
                assert (found is None) == (plain.pop(transaction_id, None) is None)
            else:
                held.clear()
                plain.clear()
            assert list(held) == list(plain)
            assert held.total.amount() == Amount(len(plain), sum(size for _, size in plain.values()))
            assert held.owner_count == len({owner for owner, _ in plain.values()})
            for one in "ab":
                mine = [size for owner, size in plain.values() if owner == one]
                assert held.amount_of(one) == Amount(len(mine), sum(mine))

    explore(any_steps, 200)
