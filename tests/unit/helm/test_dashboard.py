"""The Grafana dashboard, with several clusters in one Prometheus and after a failover."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.downloads import ROOT
from tests.unit.helm.prometheus import promtool

DASHBOARD = json.loads((ROOT / "helm" / "raftstorage" / "files" / "dashboard.json").read_text())
#: Cluster a can tolerate the loss of a voter, and cluster b cannot. Member 2 lags in both.
SERIES = {
    "raftstorage_node_spare_voters": {"a": 1, "b": 0},
    'raftstorage_node_follower_lag_seconds{peer="2"}': {"a": 5, "b": 90},
    "raftstorage_node_term": {"a": 3, "b": 800},
    "raftstorage_node_corrupt": {"a": 0, "b": 1},
    'ALERTS{alertname="RaftStorageDataCorrupt",alertstate="firing"}': {"b": 1},
    'ALERTS{alertname="RaftStorageDiskFull",alertstate="pending"}': {"b": 1},
    'ALERTS{alertname="Other",alertstate="firing"}': {"b": 1},
}


def panel(title: str) -> dict[str, Any]:
    (found,) = (each for each in DASHBOARD["panels"] if each["title"] == title)
    return dict(found)


def test_stat_panels_use_instant_queries() -> None:
    """With range queries, Grafana would show the last value of every series, including those of former leaders."""
    stats = [each for each in DASHBOARD["panels"] if each["type"] == "stat"]
    assert "Leader" in {each["title"] for each in stats}
    for each in stats:
        assert [(target["instant"], target["range"]) for target in each["targets"]] == [(True, False)]


def test_upkeep_panels_say_why_they_are_empty() -> None:
    panels = [each for each in DASHBOARD["panels"] if "raftstorage_upkeep_" in json.dumps(each)]
    assert panels and all("Helm chart" in each["fieldConfig"]["defaults"]["noValue"] for each in panels)


@pytest.mark.integration
def test_a_cluster_in_danger_is_not_hidden_by_another(tmp_path: Path) -> None:
    queried = {
        "Spare voters": [("{}", 0)],
        "Firing alerts": [("{}", 1)],
        "Nodes with corrupt data": [("{}", 1)],
        "Replication lag": [
            ('{namespace="db", job="a", peer="2"}', 5),
            ('{namespace="db", job="b", peer="2"}', 90),
        ],
        "Term and role changes": [('{namespace="db", job="a"}', 3), ('{namespace="db", job="b"}', 800)],
    }
    series = [
        {"series": f'{name.rstrip("}")}{"," if "{" in name else "{"}namespace="db",job="{job}"}}', "values": value}
        for name, values in SERIES.items()
        for job, value in values.items()
    ]
    tests = [
        {
            "expr": re.sub(r"\$\w+", ".*", panel(title)["targets"][0]["expr"]),
            "eval_time": "0m",
            "exp_samples": [{"labels": labels, "value": value} for labels, value in found],
        }
        for title, found in queried.items()
    ]
    file = tmp_path / "dashboard.yaml"
    file.write_text(json.dumps({"tests": [{"input_series": series, "promql_expr_test": tests}]}))
    promtool("test", "rules", file)


@pytest.mark.integration
def test_process_panels_show_only_nodes(tmp_path: Path) -> None:
    targets = [target for each in DASHBOARD["panels"] for target in each.get("targets", [])]
    queries = [each["expr"].replace("$__rate_interval", "5m") for each in targets if "process_" in each["expr"]]
    assert len(queries) == 2
    node, others = '{job="a", instance="node"}', ['{job="a", instance="proxy"}', '{job="b", instance="node"}']
    names = ("process_cpu_seconds_total", "process_resident_memory_bytes")
    series = [f"raftstorage_node_term{node}", *(name + labels for name in names for labels in (node, *others))]
    tests = [
        {
            "expr": re.sub(r"\$\w+", ".*", f"count by (job, instance) ({query})"),
            "eval_time": "5m",
            "exp_samples": [{"labels": node, "value": 1}],
        }
        for query in queries
    ]
    inputs = [{"series": each, "values": "1+1x5"} for each in series]
    file = tmp_path / "dashboard.yaml"
    file.write_text(json.dumps({"tests": [{"interval": "1m", "input_series": inputs, "promql_expr_test": tests}]}))
    promtool("test", "rules", file)
