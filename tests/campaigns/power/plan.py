"""The kinds of cut, their shares of a run, and the order in which the cuts are made."""

import itertools
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from tests.campaigns.power import command_cuts, node_cuts


class Kind(NamedTuple):
    """A kind of cut.

    Attributes:
        run: The generator that makes the cuts.
        share: The relative number of cuts. Kinds get more if they are cheap, or if commits are at stake.
        max_series: The most cuts on the same disks. Each check reads everything, so long series get slow.
    """

    run: Callable
    share: int
    max_series: int


KINDS = {
    kind.run.__name__: kind
    for kind in (
        Kind(node_cuts.small, 30, 10),
        Kind(node_cuts.blobs, 16, 8),
        Kind(node_cuts.large, 6, 3),
        Kind(node_cuts.leader, 14, 7),
        Kind(node_cuts.follower, 10, 5),
        Kind(node_cuts.majority, 16, 8),
        Kind(node_cuts.joint, 10, 5),
        Kind(node_cuts.first_start, 8, 8),
        Kind(node_cuts.restart, 5, 5),
        Kind(node_cuts.shutdown, 8, 4),
        Kind(node_cuts.flush, 6, 3),
        Kind(node_cuts.compaction, 5, 3),
        Kind(node_cuts.pack, 8, 4),
        Kind(node_cuts.erasure, 10, 5),
        Kind(node_cuts.embedded_erasure, 16, 8),
        Kind(node_cuts.snapshot, 4, 1),
        Kind(node_cuts.embedded, 12, 6),
        Kind(node_cuts.embedded_shutdown, 10, 5),
        Kind(node_cuts.cache, 2, 2),
        Kind(command_cuts.during_backup, 10, 10),
        Kind(command_cuts.during_prune, 16, 16),
        Kind(command_cuts.during_offload, 16, 8),
        Kind(command_cuts.during_restore, 20, 20),
        Kind(command_cuts.during_cluster_restore, 8, 8),
        Kind(command_cuts.during_in_place_restore, 12, 6),
        Kind(command_cuts.during_export, 12, 12),
        Kind(command_cuts.after_backup, 4, 4),
        Kind(command_cuts.after_prune, 4, 4),
        Kind(command_cuts.after_offload, 4, 4),
        Kind(command_cuts.after_restore, 4, 4),
        Kind(command_cuts.after_export, 4, 4),
        Kind(command_cuts.after_certs_init, 2, 2),
        Kind(command_cuts.after_certs_issue, 2, 2),
        Kind(command_cuts.after_keygen, 2, 2),
    )
}


class Cut(NamedTuple):
    kind: str
    file_system: str
    number: int


def plan_cuts(count, kinds, file_systems):
    """Return `count` cuts. Each kind comes once on each file system first, and a longer plan extends a shorter."""
    counts, cuts = Counter(), []
    pairs = list(itertools.product(kinds, file_systems))
    for _ in range(count):
        pair = min(pairs, key=lambda pair: counts[pair] / KINDS[pair[0]].share)
        cuts.append(Cut(*pair, counts[pair]))
        counts[pair] += 1
    return cuts


def choose_series(cuts):
    """Return the first of `cuts`, and the later ones that can share its disks."""
    first = cuts[0]
    same = [cut for cut in cuts if (cut.kind, cut.file_system) == (first.kind, first.file_system)]
    return same[: KINDS[first.kind].max_series]
