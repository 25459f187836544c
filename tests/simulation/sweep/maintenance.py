"""The base of the procedures that a node runs for itself, and that must change nothing that clients can see."""

from __future__ import annotations

from tests.simulation.sweep.client import PendingCall
from tests.simulation.sweep.cluster import Cluster, Procedure
from tests.simulation.sweep.model import check_blobs, check_transactions, list_blobs

#: A log segment holds three such records.
RECORD_BYTES = 500


class Maintenance(Procedure):
    """Each commit creates an object. The first `blob_count` objects have a blob, and one upload is never used."""

    segment_bytes = 2 << 10

    def __init__(self, cluster: Cluster, blob_count: int) -> None:
        super().__init__(cluster)
        self.unused_blobs = [b"blob %d" % number * 2 for number in range(blob_count)]
        cluster.upload(*self.unused_blobs, b"abandoned")

    def commit(self) -> PendingCall:
        oid = len(self.cluster.transactions).to_bytes(8)
        blobs = {oid: self.unused_blobs.pop()} if self.unused_blobs else {}
        return self.cluster.commit({oid: oid.hex().encode().ljust(RECORD_BYTES)}, blobs=blobs)

    def commit_in_turn(self, count: int) -> None:
        for _ in range(count):
            call = self.commit()
            self.cluster.run_until(lambda call=call: call.tid)  # type: ignore[misc]

    def check_outcome(self) -> None:
        """Check that no commit has failed, and that all nodes have all commits."""
        cluster = self.cluster
        assert all(each.call.tid for each in cluster.transactions)
        cluster.expire_uploads()
        check_transactions(cluster.nodes, cluster.transactions)
        check_blobs(cluster.nodes, list_blobs(cluster.transactions))

    def check_after_power_cut(self) -> None:
        """Check the same after all nodes have lost power."""
        for node in self.cluster.nodes:
            node.kill(power=True)
            node.start()
        self.cluster.settle()
        Maintenance.check_outcome(self)
