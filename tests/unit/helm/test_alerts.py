"""The chart's alerting rules, tested with promtool, and their runbooks in the manual."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml
from raftstorage.node.monitoring.database_metrics import DatabaseCollector, DatabaseSample
from raftstorage.proto.storage_pb2 import PackState, Subscription, Trial

from tests.support.downloads import ROOT
from tests.unit.helm.prometheus import RULES, promtool

PAGE = ROOT / "docs" / "operations" / "alerts.md"
HERE = Path(__file__).parent

(GROUP,) = yaml.safe_load(RULES.read_text())["groups"]
ALERTS = {rule["alert"]: rule for rule in GROUP["rules"]}


@pytest.mark.integration
def test_alerts_fire_for_faults_only() -> None:
    promtool("check", "rules", RULES)
    promtool("test", "rules", HERE / "firing.yaml", HERE / "quiet.yaml", HERE / "weeks.yaml")


def test_nodes_export_the_metrics_that_subscriber_alerts_use() -> None:
    copy = Subscription(name="nightly", interval=60, tried=1, trial=Trial(seconds=1))
    collector = DatabaseCollector()
    collector.samples = lambda: [DatabaseSample("1", True, PackState(), subscriptions=[copy])]
    exported = {metric.name for metric in collector.collect() if metric.samples}
    queried = set(re.findall(r"raftstorage_copy_\w+", RULES.read_text()))
    assert queried <= exported and "raftstorage_copy_trial_age_seconds" in queried


def test_each_alert_is_tested() -> None:
    tried = re.findall(r"alertname: (\w+)\n", (HERE / "firing.yaml").read_text())
    assert set(tried) == set(ALERTS)


def test_the_manual_documents_each_alert() -> None:
    assert re.findall(r"^## (.+)$", PAGE.read_text(), re.MULTILINE) == list(ALERTS)


@pytest.mark.parametrize("name", ALERTS)
def test_each_alert_links_to_a_runbook_with_the_same_severity(name: str) -> None:
    rule = ALERTS[name]
    assert rule["annotations"]["runbook"] == f"docs/operations/alerts.md#{name.lower()}"
    section = PAGE.read_text().split(f"## {name}\n")[1].split("\n## ")[0]
    assert section.startswith(f"\n*{rule['labels']['severity']}, "), "the manual gives a different severity"
