"""A client keeps the newest description of its site, in whatever order the nodes' reports arrive."""

from functools import reduce
from itertools import permutations

import pytest
from raftstorage.client.routing.sites import Site
from raftstorage.proto import storage_pb2 as pb

RECOVERED = {"timeline_id": "b", "past_timeline_ids": ["a"], "abandoned_timeline_ids": ["a"]}
#: What a node reports at each stage of a cluster's life, oldest first.
REPORTS = {
    "joining": pb.Leader(),
    "first timeline": pb.Leader(timeline_id="a"),
    "recovered": pb.Leader(**RECOVERED),
    "fenced": pb.Leader(**RECOVERED, site_role={"is_fenced": True}),
    "promoted after a restore": pb.Leader(timeline_id="c", site_role={"lineage": {"promoted_at": 5}}),
}


@pytest.mark.parametrize("count", range(2, len(REPORTS) + 1), ids=list(REPORTS)[1:])
def test_a_lagging_node_never_replaces_a_newer_report(count):
    sites = [Site("cluster", leader) for leader in REPORTS.values()][:count]
    for order in permutations(sites):
        assert reduce(Site.newer_of, order) == sites[-1]


@pytest.mark.parametrize("other", [Site("other", pb.Leader()), Site("cluster", pb.Leader(timeline_id="new"))])
def test_another_cluster_or_a_new_timeline_replaces_a_report(other):
    assert Site("cluster", REPORTS["recovered"]).newer_of(other) == other
