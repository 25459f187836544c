"""What GitOps tools, service meshes and a shared Prometheus need from the rendered chart."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.helm.charts import ROOT, Manifests, one, parse, stateful_set, template
from tests.unit.helm.prometheus import promtool

NAME = "demo-raftstorage"
MONITORED = ["metrics.alerts.enabled=true", "metrics.serviceMonitor.enabled=true"]
FIRING = ROOT / "tests" / "unit" / "helm" / "firing.yaml"


def test_a_mesh_passes_grpc_on_as_tcp_and_is_admitted(helm: str) -> None:
    manifests = parse(template(helm, ["readReplicas.count=1", "networkPolicy.enabled=true"]))
    ports = [port for (kind, _), each in manifests.items() if kind == "Service" for port in each["spec"]["ports"]]
    assert [port.get("appProtocol") for port in ports if port["name"] == "grpc"] == ["tcp"] * 5
    *rules, _probes = one(manifests, "NetworkPolicy")["spec"]["ingress"]
    assert [[each["port"] for each in rule["ports"]] for rule in rules] == [["grpc", 4143, 15008], ["metrics"]]


@pytest.mark.parametrize("sets", [["readReplicas.count=1"], ["tls.issuer.name=ca"]])
def test_the_probes_are_admitted_from_the_address_of_ambient_mode(helm: str, sets: list[str]) -> None:
    manifests = parse(template(helm, [*sets, "networkPolicy.enabled=true"]))
    (container,) = stateful_set(manifests)["spec"]["template"]["spec"]["containers"]
    rule = one(manifests, "NetworkPolicy")["spec"]["ingress"][-1]
    assert rule["ports"] == [{"port": container["startupProbe"]["grpc"]["port"]}]
    assert {"ipBlock": {"cidr": "169.254.7.127/32"}} in rule["from"]


@pytest.mark.parametrize("change", ["databases={shop,blog}", "quotas.shop=2Gi"])
def test_a_database_or_quota_changes_a_compared_resource_but_no_pod(helm: str, change: str) -> None:
    def render_without_hooks(*more: str) -> Manifests:
        return parse(
            template(
                helm, ["tls.secretName=nodes", "databases={shop}", "quotas.shop=1Gi", *more], more=["--no-hooks"]
            )
        )

    before, after = render_without_hooks(), render_without_hooks(change)
    assert [key for key in after if after[key] != before[key]] == [("ConfigMap", NAME)]


def load_scenarios(namespace: str, job: str) -> list[dict[str, Any]]:
    """Return the scenarios in which each alert fires, with these labels on the nodes of the cluster `objects`."""
    text = re.sub(r'namespace="db", |namespace: db, ', "", FIRING.read_text())
    text = text.replace('job="objects"', f'namespace="{namespace}", job="objects"')
    text = text.replace("job: objects", f"namespace: {namespace}, job: objects")
    tests = yaml.safe_load(re.sub(r"\bobjects\b", job, text))["tests"]
    return [each | {"promql_expr_test": []} for each in tests if "alert_rule_test" in each]


def check_rules(manifests: Manifests, scenarios: list[dict[str, Any]], directory: Path) -> None:
    """Run each scenario with only the rules that it checks or that those refer to, which is much faster."""
    (group,) = one(manifests, "PrometheusRule")["spec"]["groups"]
    for number, scenario in enumerate(scenarios):
        names = {each["alertname"] for each in scenario["alert_rule_test"]}
        if any("ALERTS" in rule["expr"] for rule in group["rules"] if rule["alert"] in names):
            names |= {"RaftStorageNoLeader", "RaftStorageLeaderNotScraped"}
        rules = [rule for rule in group["rules"] if rule["alert"] in names]
        (directory / f"{number}.rules").write_text(json.dumps({"groups": [group | {"rules": rules}]}))
        test = {"rule_files": [f"{number}.rules"], "evaluation_interval": "1m", "tests": [scenario]}
        (directory / f"{number}.yaml").write_text(json.dumps(test))
    promtool("test", "rules", *directory.glob("*.yaml"))


@pytest.mark.parametrize(
    ("namespace", "job", "is_own"),
    [("db", f"{NAME}-peers", True), ("db", "other-raftstorage-peers", False), ("other", f"{NAME}-peers", False)],
)
def test_every_rule_fires_for_its_own_release_and_all_applications(helm, tmp_path, namespace, job, is_own):
    scenarios, fired = load_scenarios(namespace, job), set()
    for check in (check for each in scenarios for check in each["alert_rule_test"]):
        jobs = {"shop", job} if is_own else {"shop"}  # `shop` is an application
        check["exp_alerts"] = [each for each in check["exp_alerts"] if each["exp_labels"]["job"] in jobs]
        fired |= {check["alertname"]} if check["exp_alerts"] else set()
    manifests = parse(template(helm, MONITORED))
    check_rules(manifests, scenarios, tmp_path)
    (group,) = one(manifests, "PrometheusRule")["spec"]["groups"]
    assert fired == {each["alert"] for each in group["rules"] if is_own or "raftstorage_client_" in each["expr"]}
    (endpoint,) = one(manifests, "ServiceMonitor")["spec"]["endpoints"]
    assert endpoint["relabelings"] == [{"targetLabel": "job", "replacement": f"{NAME}-peers"}]


def test_with_cert_manager_only_the_certificates_of_nodes_raise_an_alert(helm: str, tmp_path: Path) -> None:
    scenarios, clients = [], []
    for scenario in load_scenarios("db", f"{NAME}-peers"):
        for check in scenario["alert_rule_test"]:
            if check["alertname"] == "RaftStorageCertificateEnds" and check["exp_alerts"]:
                clients.append("client" in check["exp_alerts"][0]["exp_labels"])
                check["exp_alerts"] = [] if clients[-1] else check["exp_alerts"]
                scenarios.append(scenario | {"alert_rule_test": [check]})
    assert sorted(clients) == [False, True]
    check_rules(parse(template(helm, [*MONITORED, "tls.issuer.name=ca"])), scenarios, tmp_path)
