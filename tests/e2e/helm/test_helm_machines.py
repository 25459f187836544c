"""Where the chart puts its pods, and how soon they leave a machine that has failed."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.helm.charts import Manifests, environment, notes, parse, pods_of, stateful_set, template
from tests.support.helm.pods import NAME

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
AWAY_FROM_WEB = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "web"}}}
ON_SSD = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "ssd", "operator": "Exists"}]}]}
UNREACHABLE, NOT_READY = "node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready"
DEPLOYMENTS = [
    "backup.to=s3://backups",
    "backup.follow=true",
    "blobStore.url=s3://blobs",
    "follow.site=there:7441",
]


def render(helm: str, sets: list[str], **values: Any) -> Manifests:
    return parse(template(helm, sets, more=[f"--set-json={name}={json.dumps(it)}" for name, it in values.items()]))


@pytest.mark.parametrize(
    "affinity",
    [{}, {"nodeAffinity": {REQUIRED: ON_SSD}}, {"podAntiAffinity": {REQUIRED: [AWAY_FROM_WEB]}}],
    ids=["default", "node affinity", "anti-affinity"],
)
def test_separate_machines_adds_one_rule_to_the_voters_alone(helm: str, affinity: dict[str, Any]) -> None:
    expected = render(helm, ["readReplicas.count=1", "spreadVoters=false"], affinity=affinity)
    voters = stateful_set(expected)["spec"]
    rules = voters["template"]["spec"]["affinity"]
    assert rules == affinity or (not affinity and REQUIRED not in rules["podAntiAffinity"])
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": voters["selector"]}
    rules.setdefault("podAntiAffinity", {}).setdefault(REQUIRED, []).append(apart)
    found = render(helm, ["readReplicas.count=1", "separateMachines=true"], affinity=affinity)
    for replicas in (False, True):
        assert stateful_set(found, replicas=replicas) == stateful_set(expected, replicas=replicas)


@pytest.mark.parametrize(("version", "is_bound"), [("1.25", False), ("1.26", True)])
def test_by_default_only_voters_must_spread_over_machines(helm: str, version: str, is_bound: bool) -> None:
    manifests = parse(template(helm, ["readReplicas.count=1"], version=version))
    for replicas in (False, True):
        rules = stateful_set(manifests, replicas=replicas)["spec"]["template"]["spec"]["topologySpreadConstraints"]
        binding = [rule["topologyKey"] for rule in rules if rule["whenUnsatisfiable"] == "DoNotSchedule"]
        assert binding == ["kubernetes.io/hostname"] * (is_bound and not replicas)


def test_a_node_learns_its_machine_from_a_variable_because_older_images_reject_the_flag(helm: str) -> None:
    manifests = parse(template(helm, []))
    assert environment(manifests, stateful_set(manifests), 2)["RAFTSTORAGE_NODE_MACHINE"] == "machine-2"
    assert "--machine" not in template(helm, [])


@pytest.mark.parametrize(
    ("own", "added"),
    [
        ([], [UNREACHABLE, NOT_READY]),
        ([{"key": "db", "operator": "Exists"}], [UNREACHABLE, NOT_READY]),
        (
            [{"key": UNREACHABLE, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 60}],
            [NOT_READY],
        ),
        ([{"operator": "Exists", "effect": "NoSchedule"}], [UNREACHABLE, NOT_READY]),
        ([{"operator": "Exists"}], []),
    ],
    ids=["none", "another taint", "the same taint", "another effect", "all taints"],
)
def test_only_deployments_leave_a_failed_machine_early(helm: str, own: list[Any], added: list[str]) -> None:
    short = [{"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10} for key in added]
    pods = pods_of(render(helm, DEPLOYMENTS, tolerations=own))
    assert [kind for kind, _ in pods].count("Deployment") == 3
    for (kind, name), pod in pods.items():
        assert pod["spec"].get("tolerations", []) == (own + short if kind == "Deployment" else own), name


def test_only_a_backup_volume_makes_a_rollout_wait_for_the_old_pod(helm: str) -> None:
    manifests = render(helm, DEPLOYMENTS, tolerations=[])
    for name in ("backup", "offloader", "follower"):
        strategy = manifests["Deployment", f"{NAME}-{name}"]["spec"]["strategy"]
        assert strategy == {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    on_volume = render(helm, ["backup.to=/backup", "backup.follow=true", "backup.volume.nfs.server=files"])
    assert on_volume["Deployment", f"{NAME}-backup"]["spec"]["strategy"] == {"type": "Recreate"}


@pytest.mark.parametrize(
    ("zone", "version", "warns"),
    [("a", "1.34.9-gke.1", True), ("a", "1.35.0-eks-1", False), ("", "1.34.0", False)],
)
def test_the_notes_warn_if_kubernetes_is_too_old_for_a_leader_zone(
    helm: str, tmp_path: Path, zone: str, version: str, warns: bool
) -> None:
    text = notes(helm, [f"leaderZone={zone}"], tmp_path, [f"--kube-version={version}"])
    assert ("leaderZone has no effect" in text) == warns


def test_on_delete_holds_only_the_voters_restarts_and_the_notes_say_so(helm: str, tmp_path: Path) -> None:
    expected = parse(template(helm, ["readReplicas.count=1"]))
    stateful_set(expected)["spec"]["updateStrategy"] = {"type": "OnDelete"}
    assert parse(template(helm, ["readReplicas.count=1", "updateStrategy=OnDelete"])) == expected
    assert "--set updateStrategy=RollingUpdate" in notes(helm, ["updateStrategy=OnDelete"], tmp_path, [])
