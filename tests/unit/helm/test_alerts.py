"""The chart's alerting rules, tested with promtool, and their runbooks in the manual."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml
from raftstorage.node.datadir.startup import CLONE_TERM_GAP
from raftstorage.node.monitoring.database_metrics import DatabaseCollector, DatabaseSample
from raftstorage.proto.storage_pb2 import PackState, Subscription

from tests.support.downloads import ROOT
from tests.unit.helm.prometheus import RULES, promtool

PAGE = ROOT / "docs" / "operations" / "alerts.md"
HERE = Path(__file__).parent

(GROUP,) = yaml.safe_load(RULES.read_text())["groups"]
ALERTS = {rule["alert"]: rule for rule in GROUP["rules"]}


def select_rules(scenario: dict) -> list[dict]:
    """Leave out the rules that have no input in `scenario`, on which promtool would spend most of its time."""
    names = {each["series"].partition("{")[0] for each in scenario["input_series"]}
    names |= {"ALERTS", "absent", "vector", "__name__"}  # these can give a result without naming an input
    return [rule for rule in GROUP["rules"] if any(name in rule["expr"] for name in names)]


@pytest.mark.integration
def test_alerts_fire_for_faults_only(tmp_path: Path) -> None:
    promtool("check", "rules", RULES)
    for file in HERE.glob("*.yaml"):
        suite = yaml.safe_load(file.read_text())
        for number, scenario in enumerate(suite["tests"]):
            rules = tmp_path / f"{file.stem}-{number}.rules"
            rules.write_text(json.dumps({"groups": [GROUP | {"rules": select_rules(scenario)}]}))
            test = suite | {"rule_files": [str(rules)], "tests": [scenario]}
            rules.with_suffix(".json").write_text(json.dumps(test))
    promtool("test", "rules", *sorted(tmp_path.glob("*.json")))


@pytest.mark.integration
def test_followers_decide_the_alerts_while_no_leader_is_scraped(tmp_path: Path) -> None:
    healthy = {"leader_id": 1, "voters": 3, "spare_voters": 1, "tick_age_seconds": 0, "uncommitted_age_seconds": 0}
    # By job: how each scraped follower differs from a healthy follower, and all alerts that ever fire.
    cases = {
        "working": ([{}, {}], "LeaderNotScraped"),
        "one-cut-off": ([{}, {"leader_id": 0, "spare_voters": -1}], "LeaderNotScraped"),
        "stalled": ([{"uncommitted_age_seconds": 60}] * 2, "LeaderNotScraped CommitsStalled"),
        "leaderless": ([{"leader_id": 0}] * 2, "NoLeader"),
        "blocked": ([{"leader_id": 0}, {"tick_age_seconds": 60}], "NoLeader"),
        "no-quorum": ([{"spare_voters": -1}], "NoLeader"),
        "all-scraped": ([{}, {}, {}], "NoLeader"),
    }
    series = {}
    for job, (nodes, _) in cases.items():
        for instance, changes in enumerate(nodes):
            labels = f'job="{job}", instance="{instance}"'
            series |= {f"{name}{{{labels}}}": value for name, value in (healthy | changes).items()}
            series |= {f'role{{{labels}, role="leader"}}': 0, f'role{{{labels}, role="follower"}}': 1}
    query = {
        "expr": 'count by (job, alertname) (last_over_time(ALERTS{alertstate="firing"}[1h]))',
        "eval_time": "12m",
        "exp_samples": [
            {"labels": f'{{job="{job}", alertname="RaftStorage{name}"}}', "value": 1}
            for job, (_, names) in cases.items()
            for name in names.split()
        ],
    }
    inputs = [{"series": f"raftstorage_node_{name}", "values": f"{value}x12"} for name, value in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [query]}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yaml")


def test_nodes_export_the_metrics_that_subscriber_alerts_use() -> None:
    copy = Subscription(name="nightly", interval=60, tested_at=1, test_restore={"seconds": 1})
    collector = DatabaseCollector()
    collector.samples = lambda: [DatabaseSample("1", True, PackState(), subscriptions=[copy])]
    exported = {metric.name for metric in collector.collect() if metric.samples}
    queried = set(re.findall(r"raftstorage_copy_\w+", RULES.read_text()))
    assert queried <= exported and "raftstorage_copy_trial_age_seconds" in queried


def test_the_alert_on_elections_ignores_the_terms_that_a_copy_skips() -> None:
    assert re.findall(r"% (\d+)", ALERTS["RaftStorageElections"]["expr"]) == [str(CLONE_TERM_GAP)] * 2


def test_each_alert_is_tested() -> None:
    tried = re.findall(r"alertname: (\w+)\n", (HERE / "firing.yaml").read_text())
    assert set(tried) == set(ALERTS)


def test_the_manual_documents_each_alert_under_its_feature() -> None:
    documented = [
        (name, section.partition("\n")[0].lower().replace(" ", "-"))
        for section in PAGE.read_text().split("\n## ")[1:]
        for name in re.findall(r"^### (.+)$", section, re.MULTILINE)
    ]
    assert documented == [(name, rule["labels"]["feature"]) for name, rule in ALERTS.items()]


@pytest.mark.parametrize(
    ("metric", "feature"),
    [
        ("raftstorage_tier_", "blob-offloading"),
        ("raftstorage_site_", "secondary-sites"),
        ("raftstorage_database_quota_", "hosting"),
    ],
)
def test_an_optional_part_labels_exactly_the_alerts_on_its_metrics(metric: str, feature: str) -> None:
    labelled = {name for name, rule in ALERTS.items() if rule["labels"]["feature"] == feature}
    assert labelled and labelled == {name for name, rule in ALERTS.items() if metric in rule["expr"]}


@pytest.mark.parametrize("name", ALERTS)
def test_each_alert_links_to_a_runbook_with_the_same_severity(name: str) -> None:
    rule = ALERTS[name]
    assert rule["annotations"]["runbook"] == f"docs/operations/alerts.md#{name.lower()}"
    section = PAGE.read_text().split(f"### {name}\n")[1]
    assert section.startswith(f"\n*{rule['labels']['severity']}, "), "the manual gives a different severity"
