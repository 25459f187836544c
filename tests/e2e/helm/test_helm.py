"""Lints and renders the chart with the real helm over a matrix of values, and checks that bad values are refused.

The manifests are validated against the Kubernetes schemas, and checked for consistency with each other.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from raftstorage.proto import SOFTWARE_VERSION
from raftstorage.proto.auth import role_uri

from tests.e2e.helm.value_matrix import MATRIX
from tests.support.helm.charts import (
    CHART,
    Manifests,
    environment,
    mounted,
    one,
    parse,
    pinned_helm,
    pods_of,
    run,
    stateful_set,
    template,
)

KUBERNETES = ("1.27", "1.34", "1.37")

#: Kinds that have no built-in Kubernetes schema, and are checked by assertions only. All others must be validated.
UNKNOWN_KINDS = {"ServiceMonitor", "PrometheusRule", "Certificate"}

#: Runs kubernetes-validate with caches, because it would list and read the schemas again for each manifest, and
#: with the C implementation of YAML.
VALIDATOR = """
import functools, sys, yaml
from kubernetes_validate import utils
from kubernetes_validate.__main__ import main
utils.schema_contents = functools.cache(utils.schema_contents)
utils.all_versions = functools.cache(utils.all_versions)
yaml.SafeLoader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
sys.exit(main())
"""

AUTOSCALER = "cluster-autoscaler.kubernetes.io"


#: Invalid values, each with a text that the error must contain.
REFUSED: list[tuple[str, str]] = [
    ("replicaCount=0", "replicaCount"),
    ("replicaCount=2", "replicaCount"),
    ("replicaCount=9", "replicaCount"),
    ("replicaCount=three", "replicaCount"),
    ("replicas=3", "replicas"),
    ("foundingReplicaCount=4", "foundingReplicaCount"),
    ("shrinkFrom=4", "shrinkFrom"),
    ("image.repository=", "repository"),
    ("image.repository=registry.example/raftstorage:1.2", "repository"),
    ("image.repository=Raft Storage", "repository"),
    ("image.digest=abab", "digest"),
    ("persistence.storageClassName=Fast SSD", "storageClassName"),
    ("node.logLevel=loud", "logLevel"),
    ("node.tickMs=0", "tickMs"),
    ("node.maxRecordBytes=999999999", "maxRecordBytes"),
    ("node.unknown=1", "unknown"),
    ("ports.grpc=80", "grpc"),
    ("ports.grpc=70000", "grpc"),
    ("persistence.size=lots", "size"),
    ("securityContext=none", "securityContext"),
    ("persistence.accessModes[0]=ReadWriteMany", "accessModes"),
    ("clusterId=abc", "clusterId"),
    ("podDisruptionBudget.maxUnavailable=2", "maxUnavailable"),
    ("fullnameOverride=Not_A_Name", "fullnameOverride"),
    ("tls.secretName=Not_A_Name", "secretName"),
    ("tls.secretName=a,tls.issuer.name=b", "tls.issuer.name"),
    ("tls.tokensSecretName=a,tls.generate=false,insecure=true", "need TLS"),
    ("tls.operatorSecretName=a", "tls.secretName or"),
    ("tls.operatorSecretName=a,tls.issuer.name=b", "creates the operator and reader certificates"),
    ("tls.certificate=a", "certificate"),
    ("tls.authoritiesConfigMapName=a", "tls.secretName or"),
    ("ports.grpc=9441", "are the same: [9441 9441 8441]"),
    ("ports.health=7441,tls.secretName=a", "are the same: [7441 9441 7441]"),
    ("drill.enabled=true,drill.name=lost-standby", "readReplicas.count is 0"),
    ("drill.enabled=true,replicaCount=1", "replicaCount is 1"),
    ("readReplicas.count=-1", "count"),
    ("readReplicas.count=17", "count"),
    ("readReplicas=2", "readReplicas"),
    ("readReplicas.persistence.size=lots", "size"),
    ("networkPolicy.clients[0].pods=a", "pods"),
    ("metrics.alerts=true", "alerts"),
    # YAML gives null for a key whose children are all commented out.
    ("service=null", "'service'"),
    ("metrics=null", "'metrics'"),
    ("clusterDomain=null", "'clusterDomain'"),
    ("terminationGracePeriodSeconds=null", "'terminationGracePeriodSeconds'"),
    ("podDisruptionBudget.maxUnavailable=null", "'maxUnavailable'"),
    ("drill.name=partition", "drill/name"),
    ("drill.schedule=monday", "schedule"),
    ("drill.maxGap=fast", "maxGap"),
    ("backup.to=/srv/backup", "to"),
    ("backup.to=bucket", "to"),
    ("backup.to=/backup", "backup.volume is not set"),
    ("backup.to=s3://b,backup.volume.emptyDir.medium=Memory", "remove one of the two"),
    ("backup.keep=week", "keep"),
    ("backup.schedule=", "schedule"),
    ("backup.trial.schedule=never", "schedule"),
    ("tls.readerSecretName=a", "tls.secretName or"),
    ("tls.readerSecretName=a,tls.issuer.name=b", "creates the operator and reader certificates"),
    ("insecure=plain", "insecure"),
]


@pytest.fixture(scope="session", params=MATRIX)
def rendered(request: pytest.FixtureRequest, helm: str) -> tuple[list[str], Manifests]:
    sets = MATRIX[request.param]
    return sets, parse(template(helm, sets))


def test_both_major_versions_of_helm_are_tested(helm: str) -> None:
    assert [run(each, "version", "--short").stdout[:2] for each in (helm, pinned_helm(4))] == ["v3", "v4"]


def test_helm_4_renders_the_same(rendered: tuple[list[str], Manifests]) -> None:
    sets, manifests = rendered
    assert parse(template(pinned_helm(4), sets)) == manifests


@pytest.mark.parametrize("name", MATRIX)
def test_lint_strict(helm: str, name: str) -> None:
    given = [word for value in MATRIX[name] for word in ("--set", value)]
    done = run(helm, "lint", "--strict", str(CHART), *given)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "WARNING" not in done.stdout and "ERROR" not in done.stdout, done.stdout


@pytest.mark.parametrize("version", KUBERNETES)
def test_manifests_fit_kubernetes_schemas(helm: str, version: str, tmp_path: Path) -> None:
    texts = [template(helm, sets, version=version) for sets in MATRIX.values()]
    if version != "1.27":
        texts.append(template(helm, ["scaleGuard.enabled=true"], version=version))
    # Most values affect only one object, so validate each distinct manifest once.
    manifests = {document for text in texts for document in text.split("\n---\n")}
    file = tmp_path / "all.yaml"
    file.write_text("\n---\n".join(sorted(manifests)))
    done = validate(version, file)
    assert done.returncode == 0, done.stdout + done.stderr
    assert unchecked(done) <= UNKNOWN_KINDS, done.stdout + done.stderr


def validate(version: str, *files: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", VALIDATOR, "-k", version, "--strict", *files]
    return subprocess.run(command, capture_output=True, text=True)


def unchecked(done: subprocess.CompletedProcess[str]) -> set[str]:
    """Return the kinds for which the validator has no schema. These only cause a warning, not a failure."""
    warnings = [line for line in (done.stdout + done.stderr).splitlines() if line.startswith("WARN")]
    kinds = [re.search(r"schema for kind (\S+)", line) for line in warnings]
    assert all(kinds), warnings
    return {kind[1] for kind in kinds if kind}


@pytest.mark.parametrize(
    ("old", "new"),
    [("maxUnavailable: 1", "maxUnavailible: 1"), ("containerPort: 7441", 'containerPort: "7441"')],
)
def test_the_schema_check_can_fail(helm: str, tmp_path: Path, old: str, new: str) -> None:
    text = template(helm, [])
    assert old in text
    file = tmp_path / "all.yaml"
    file.write_text(text.replace(old, new))
    assert validate("1.34", file).returncode != 0


def test_an_unknown_kind_is_noticed(helm: str, tmp_path: Path) -> None:
    file = tmp_path / "all.yaml"
    file.write_text(template(helm, []).replace("policy/v1", "policy/v9"))
    assert unchecked(validate("1.34", file)) == {"PodDisruptionBudget"}


@pytest.mark.parametrize(("value", "word"), REFUSED, ids=[value for value, _ in REFUSED])
def test_bad_values_are_refused(helm: str, value: str, word: str) -> None:
    done = run(helm, "template", "demo", str(CHART), "--set", value)
    assert done.returncode != 0, done.stdout
    assert word in done.stderr, done.stderr


def test_another_chart_may_depend_on_it(helm: str, tmp_path: Path) -> None:
    """helm includes a subchart's `condition` key and the global values in the subchart's values."""
    chart = tmp_path / "site"
    shutil.copytree(CHART, chart / "charts" / "raftstorage")
    needed = {
        "name": "raftstorage",
        "version": SOFTWARE_VERSION,
        "condition": "raftstorage.enabled",
        "tags": ["database"],
    }
    about = {"apiVersion": "v2", "name": "site", "version": "1.0.0", "dependencies": [needed]}
    (chart / "Chart.yaml").write_text(yaml.safe_dump(about))
    openshift = dict.fromkeys(("runAsUser", "runAsGroup", "fsGroup"), "")  # Helm 4 ignores null in this file
    given = {
        "raftstorage": {"enabled": True, "podSecurityContext": openshift},
        "tags": {"database": True},
        "global": {"imageRegistry": "r.example"},
    }
    (chart / "values.yaml").write_text(yaml.safe_dump(given))
    for each in (helm, pinned_helm(4)):
        pod = stateful_set(parse(template(each, [], chart=chart)))["spec"]["template"]["spec"]
        assert pod["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}
        done = run(each, "template", "demo", str(chart), "--set", "raftstorage.enabled=false")
        assert (done.returncode, done.stdout.strip()) == (0, ""), done.stderr


@pytest.mark.parametrize(
    ("sets", "image"),
    [
        (["digest=DIGEST"], "raftstorage@DIGEST"),
        (["digest=DIGEST", "tag=1.2", "repository=r.example:5000/a/b"], "r.example:5000/a/b@DIGEST"),
        (["repository=r.example:5000/a/b@DIGEST"], "r.example:5000/a/b@DIGEST"),
        (["tag=1.2@DIGEST"], "raftstorage:1.2@DIGEST"),
        (["repository=r.example/a__b"], f"r.example/a__b:{SOFTWARE_VERSION}"),
    ],
    ids=str,
)
def test_an_image_can_be_pinned_by_its_digest(helm: str, sets: list[str], image: str) -> None:
    digest = "sha256:" + "ab" * 32
    manifests = parse(template(helm, [f"image.{each}".replace("DIGEST", digest) for each in sets]))
    pods = pods_of(manifests).values()
    assert len(pods) == 7
    assert {pod["spec"]["containers"][0]["image"] for pod in pods} == {image.replace("DIGEST", digest)}


def test_strings_that_look_like_other_yaml_types_stay_strings(helm: str) -> None:
    """Covers on, off, null and numbers. The storage class "-" becomes an empty string, which disables the
    default.
    """
    manifests = parse(template(helm, MATRIX["words-of-yaml"], release="0815", more=["--set", "podLabels.a=on"]))
    stateful = stateful_set(manifests)
    assert stateful["metadata"]["name"] == "on"
    assert stateful["metadata"]["labels"]["app.kubernetes.io/instance"] == "0815"
    assert stateful["spec"]["template"]["spec"]["priorityClassName"] == "off"
    assert stateful["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] == ""
    default = stateful_set(parse(template(helm, [])))["spec"]["volumeClaimTemplates"][0]["spec"]
    assert "storageClassName" not in default


@pytest.mark.parametrize("release", ["1st", "my.db"])
def test_release_name_that_is_invalid_for_services_suggests_an_override(helm: str, release: str) -> None:
    done = run(helm, "template", release, str(CHART))
    assert done.returncode != 0
    assert "Set fullnameOverride" in done.stderr, done.stderr
    assert template(helm, ["fullnameOverride=db"], release=release)


def test_old_kubernetes_is_refused(helm: str) -> None:
    done = run(helm, "template", "demo", str(CHART), "--kube-version", "1.23.0")
    assert done.returncode != 0
    assert "kubeVersion" in done.stderr, done.stderr


def test_selectors_select_the_pods(rendered: tuple[list[str], Manifests]) -> None:
    _, manifests = rendered
    sets = {name: value for (kind, name), value in manifests.items() if kind == "StatefulSet"}
    name = stateful_set(manifests)["metadata"]["name"]
    assert set(sets) == {name} | {f"{name}-replica"} & set(sets)
    labels = {owner[1]: pod["metadata"].get("labels", {}).items() for owner, pod in pods_of(manifests).items()}

    def chosen(selector: dict[str, str]) -> set[str]:
        assert selector
        return {owner for owner, has in labels.items() if selector.items() <= has}

    for owner, stateful in sets.items():
        spec = stateful["spec"]["template"]["spec"]
        assert chosen(stateful["spec"]["selector"]["matchLabels"]) == {owner}
        for term in spec["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]:
            assert chosen(term["podAffinityTerm"]["labelSelector"]["matchLabels"]) == {owner}
        for spread in spec["topologySpreadConstraints"]:
            assert chosen(spread["labelSelector"]["matchLabels"]) <= {owner}
    for (kind, owner), value in manifests.items():
        if kind == "PodDisruptionBudget":
            assert chosen(value["spec"]["selector"]["matchLabels"]) == {owner}
        elif kind == "NetworkPolicy":
            # test_helm_backups checks the policy for backups
            if "matchExpressions" not in value["spec"]["podSelector"]:
                assert chosen(value["spec"]["podSelector"]["matchLabels"]) == set(sets)
        elif kind == "Service":
            voters, replicas = owner in (f"{name}-peers", f"{name}-write"), owner == f"{name}-replicas"
            selected = {name} if voters else {f"{name}-replica"} if replicas else set(sets)
            assert chosen(value["spec"]["selector"]) == selected, owner


def test_services_name_ports_that_the_pods_open(rendered: tuple[list[str], Manifests]) -> None:
    _, manifests = rendered
    stateful = stateful_set(manifests)
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    services = {name: value["spec"] for (kind, name), value in manifests.items() if kind == "Service"}
    name = stateful["metadata"]["name"]
    governing = {value["spec"]["serviceName"] for (kind, _), value in manifests.items() if kind == "StatefulSet"}
    assert set(services) == {name, f"{name}-write", f"{name}-read", *governing}
    for spec in services.values():
        for port in spec["ports"]:
            assert port["targetPort"] == port["name"]
            assert ports[port["name"]] == port["port"]
    for owner in {name, *governing}:
        assert services[owner]["clusterIP"] == "None"
        assert services[owner]["publishNotReadyAddresses"] is True
    for owner in governing:
        assert {port["name"] for port in services[owner]["ports"]} == {"grpc", "metrics"}


def node_arguments(
    helm: str, tmp_path: Path, sets: list[str], ordinal: int, *, replicas: bool = False
) -> list[str]:
    """Return the node's arguments in the pod with this ordinal, by running its command with a fake `python`."""
    manifests = parse(template(helm, sets))
    stateful = stateful_set(manifests, replicas=replicas)
    (container,) = stateful["spec"]["template"]["spec"]["containers"]
    fake = tmp_path / "python"
    fake.write_text("#!/bin/sh\nprintf '%s\\n' \"$@\"\n")
    fake.chmod(0o755)
    command = container["command"] + container["args"]
    variables = {"PATH": f"{tmp_path}:/usr/bin:/bin"} | environment(manifests, stateful, ordinal)
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    args = done.stdout.splitlines()
    assert args[:2] == ["-m", "raftstorage.node"] and args[-len(container["args"]) :] == container["args"]
    return args[2:]


@pytest.mark.parametrize("name", MATRIX)
def test_every_bootstrap_member_is_a_pod(helm: str, tmp_path: Path, name: str) -> None:
    sets = MATRIX[name]
    manifests = parse(template(helm, sets))
    stateful = stateful_set(manifests)
    spec, pod = stateful["spec"], stateful["metadata"]["name"]
    (container,) = spec["template"]["spec"]["containers"]
    port = next(port["containerPort"] for port in container["ports"] if port["name"] == "grpc")
    given = dict(value.split("=", 1) for value in sets)
    count = int(given.get("replicaCount", 3))
    founders = int(given.get("foundingReplicaCount", count))
    domain = given.get("clusterDomain", "cluster.local")
    addresses = [f"{pod}-{i}.{spec['serviceName']}.db.svc.{domain}:{port}" for i in range(max(founders, count))]
    assert spec["replicas"] == count
    assert spec["podManagementPolicy"] == "Parallel"
    assert stateful["metadata"]["annotations"]["raftstorage/founders"] == str(founders)
    for ordinal in range(count):
        args = node_arguments(helm, tmp_path, sets, ordinal)
        assert "--rejoin" in args
        if ordinal < founders:
            members = [f"--member={i + 1}={addresses[i]}" for i in range(founders)]
            assert args[: founders + 1] == [f"--id={ordinal + 1}", *members]
            ask_flags = {word for word in args if word.startswith("--ask")}
            others = addresses[founders:count]
            others += [
                f"{pod}-replica-{i}.{pod}-replicas.db.svc.{domain}:{port}"
                for i in range(int(given.get("readReplicas.count", 0)))
            ]
            assert ask_flags == {f"--ask={address}" for address in others}
        else:
            joins = [f"--join={addresses[i]}" for i in range(founders)]
            assert args[: founders + 1] == [f"--advertise={addresses[ordinal]}", *joins]


@pytest.mark.parametrize(("sets", "flags"), [([], []), (["leaderZone=eu-1a"], ["--leader-zone=eu-1a"])])
def test_the_leader_zone_is_passed_only_if_it_is_set(
    helm: str, tmp_path: Path, sets: list[str], flags: list[str]
) -> None:
    args = node_arguments(helm, tmp_path, [*MATRIX["replicas"], *sets], 0)
    assert [arg for arg in args if arg.startswith("--leader-zone")] == flags


def test_a_read_replica_joins_without_a_vote(helm: str, tmp_path: Path) -> None:
    sets = MATRIX["replicas"]
    names = [f"demo-raftstorage-{i}.demo-raftstorage-peers.db.svc.cluster.local:7441" for i in range(3)]
    own = "demo-raftstorage-replica-1.demo-raftstorage-replicas.db.svc.cluster.local:7441"
    args = node_arguments(helm, tmp_path, sets, 1, replicas=True)
    assert args[:6] == ["--zone=b", "--learner", f"--advertise={own}", *[f"--join={name}" for name in names]]
    assert {"--rejoin", "--tls=/tls", "--read-weight=0"} <= set(args)
    manifests = parse(template(helm, sets))
    voters, replicas = (stateful_set(manifests, replicas=each)["spec"] for each in (False, True))
    assert replicas["replicas"] == 2
    assert replicas["persistentVolumeClaimRetentionPolicy"] == {"whenScaled": "Delete", "whenDeleted": "Retain"}
    assert "persistentVolumeClaimRetentionPolicy" not in voters, "a voter's volume must be retained"
    for spec, node_selector, size, memory in (
        (voters, {"disk": "ssd"}, "20Gi", "2Gi"),
        (replicas, {"topology.kubernetes.io/zone": "b"}, "30Gi", "4Gi"),
    ):
        pod = spec["template"]["spec"]
        assert pod["nodeSelector"] == node_selector
        assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == size
        assert pod["containers"][0]["resources"]["limits"]["memory"] == memory


def test_hook_jobs_remove_surplus_members(helm: str) -> None:
    manifests = parse(template(helm, [*MATRIX["shrunk"], "readReplicas.count=1", "readReplicas.shrinkFrom=2"]))
    stateful = stateful_set(manifests)
    (node,) = stateful["spec"]["template"]["spec"]["containers"]
    names = [f"demo-raftstorage-{i}.demo-raftstorage-peers.db.svc.cluster.local:7441" for i in range(7)]
    replicas = [
        f"demo-raftstorage-replica-{i}.demo-raftstorage-replicas.db.svc.cluster.local:7441" for i in range(16)
    ]
    for job, hook, gone in (
        ("shrink", "pre-upgrade", [*names[3:5], replicas[1]]),
        ("rollback", "pre-rollback", [*names[3:], *replicas[1:]]),
    ):
        manifest = manifests["Job", f"demo-raftstorage-{job}"]
        annotations = manifest["metadata"]["annotations"]
        assert annotations["helm.sh/hook"] == hook
        assert "hook-failed" in annotations["helm.sh/hook-delete-policy"].split(",")
        assert manifest["spec"]["activeDeadlineSeconds"] < 300, "helm would time out first"
        (container,) = manifest["spec"]["template"]["spec"]["containers"]
        assert container["image"] == node["image"]
        assert container["args"][: len(gone) + 1] == [*gone, "--cluster=" + ",".join(names[:3])]


def test_every_revision_has_a_rollback_job(rendered: tuple[list[str], Manifests]) -> None:
    sets, manifests = rendered
    names = [re.sub(r"-[0-9a-f]{8}$|-first$", "", name) for kind, name in manifests if kind == "Job"]
    jobs = {name.rpartition("-")[2] for name in names}
    shrinks = {"shrink"} if any("shrinkFrom" in each for each in sets) else set()
    creates = {"databases"} if any(each.startswith("databases=") for each in sets) else set()
    if any(each.startswith("restore.from=") for each in sets):
        creates = {"restore"}  # that Job also creates the databases
    assert jobs - {"certs", "check"} == shrinks | creates | {"rollback"}


@pytest.mark.parametrize(("exit_code", "status"), [(0, 0), (1, 1), (3, 0)])
def test_rollback_needs_no_leader_if_no_member_is_removed(
    helm: str, tmp_path: Path, exit_code: int, status: int
) -> None:
    (container,) = pods_of(parse(template(helm, [])))["Job", "demo-raftstorage-rollback"]["spec"]["containers"]
    fake = tmp_path / "raftstorage"
    fake.write_text(f"#!/bin/sh\nprintf '%s\\n' \"$@\"\nexit {exit_code}\n")
    fake.chmod(0o755)
    command = container["command"] + container["args"]
    variables = {"PATH": f"{tmp_path}:/usr/bin:/bin", "CHART_POD_NAMESPACE": "db"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout.split()) == (status, ["member", "leave", *container["args"]])


def test_pods_are_confined_and_probed(rendered: tuple[list[str], Manifests]) -> None:
    sets, manifests = rendered
    spec = stateful_set(manifests)["spec"]
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    user = {"runAsUser": 10001, "runAsGroup": 10001, "fsGroup": 10001, "runAsNonRoot": True}
    confined = {
        "readOnlyRootFilesystem": True,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
    }
    for (_, name), made in pods_of(manifests).items():
        each = made["spec"]
        assert each["automountServiceAccountToken"] is (name.endswith("-drill") or "-certs" in name), (
            "only the drill and the certificates' Jobs need a service account token"
        )
        assert each["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        has = {field: value for field, value in each["securityContext"].items() if field in user}
        assert has == ({"runAsNonRoot": True} if sets == MATRIX["openshift"] else user)
        assert each["containers"][0]["securityContext"] == ({} if sets == MATRIX["unconfined"] else confined)
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert container[probe]["grpc"]["port"] == ports.get("health", ports["grpc"])
    assert ("health" in ports) == ("--tls=/tls" in container["args"]), "Kubernetes probes do not support TLS"
    assert container["readinessProbe"]["grpc"]["service"] == "raftstorage.v1.Storage"
    assert "service" not in container["livenessProbe"]["grpc"]
    local = {volume["name"] for volume in pod["volumes"] if "emptyDir" in volume}
    evicted = spec["template"]["metadata"]["annotations"][f"{AUTOSCALER}/safe-to-evict-local-volumes"]
    assert set(evicted.split(",")) == local, "the autoscaler could never remove the pod's machine"
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    (claim,) = spec["volumeClaimTemplates"]
    assert (claim["apiVersion"], claim["kind"]) == ("v1", "PersistentVolumeClaim"), "Argo CD would see a change"
    assert f"--dir={mounts[claim['metadata']['name']]}/node" in container["args"]


def test_node_accepts_the_charts_options(helm: str) -> None:
    """The node's command line accepts every option that the chart passes."""
    sets = [*MATRIX["issued"], "insecure=true", "replicaCount=3"]
    (container,) = stateful_set(parse(template(helm, sets)))["spec"]["template"]["spec"]["containers"]
    done = subprocess.run([sys.executable, "-m", "raftstorage.node", "--help"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    options = {word.split("=")[0] for word in container["args"]}
    options |= set(re.findall(r"--[a-z-]+(?==)", container["command"][2]))
    assert {"--member", "--join", "--advertise", "--rejoin", "--tls", "--tokens", "--health"} <= options
    assert {option for option in options if not re.search(rf"{option}\b", done.stdout)} == set()


def test_nodes_and_jobs_mount_the_configured_secrets(rendered: tuple[list[str], Manifests]) -> None:
    sets, manifests = rendered
    given = dict(value.split("=", 1) for value in sets)
    issued = {
        name: value["spec"]["secretName"] for (kind, name), value in manifests.items() if kind == "Certificate"
    }
    name = stateful_set(manifests)["metadata"]["name"]
    if "tls.issuer.name" in given:
        owners = ["peer", "operator", *["reader"] * ("backup.to" in given)]
        assert issued == {f"{name}-{owner}": f"{name}-{owner}-tls" for owner in owners}
    elif "tls.secretName" not in given and "tls.generate" not in given:
        generated = {"peer": "node", "operator": "admin", "reader": "backup"}
        issued = {f"{name}-{role}": f"{name}-{secret}-tls" for role, secret in generated.items()}
    own = issued.get(f"{name}-peer") or given.get("tls.secretName")
    operators = issued.get(f"{name}-operator") or given.get("tls.operatorSecretName", own)
    readers = issued.get(f"{name}-reader") or given.get("tls.readerSecretName", operators)
    for (kind, workload), made in pods_of(manifests).items():
        pod = made["spec"]
        if workload.startswith(f"{name}-certs"):
            assert not mounted(pod), "it would wait for the secrets that it creates"
            continue
        if workload.startswith(f"{name}-restore"):  # its first container restores, and the others only need TLS
            first, *others = *pod.get("initContainers", []), *pod["containers"]
            assert all(mounted(pod | {"containers": [each]}) == {"/tls": operators} for each in others)
            pod = pod | {"containers": [first]}
        node = kind == "StatefulSet"
        secrets = {
            "/tls": own if node else readers if "-backup" in workload else operators,
            "/tokens": given.get("tls.tokensSecretName") if node else None,
            "/store": given.get("blobStore.filesSecretName") if node or workload.endswith("-offloader") else None,
        }
        for job in ("backup", "restore"):
            if workload.startswith(f"{name}-{job}"):
                secrets["/encryption"] = given.get(f"{job}.encryptionSecretName")
        assert mounted(pod) == {path: secret for path, secret in secrets.items() if secret}
        arguments = pod["containers"][0]["args"]
        assert ("--tls=/tls" in arguments) == (node and bool(own))
        assert ({"name": "RAFTSTORAGE_TLS", "value": "/tls"} in pod["containers"][0]["env"]) == bool(own)
        assert ("--tokens=/tokens/tokens" in arguments) == bool(secrets["/tokens"])
        assert ("--insecure" in arguments) == (node and "insecure" in given)


def test_the_nodes_certificate_has_every_name_that_is_dialled(helm: str, tmp_path: Path) -> None:
    manifests = parse(template(helm, MATRIX["issued"]))
    peer = manifests["Certificate", "demo-raftstorage-peer"]["spec"]
    operator = manifests["Certificate", "demo-raftstorage-operator"]["spec"]
    assert (peer["uris"], operator["uris"]) == ([role_uri("peer")], [role_uri("operator")])
    assert (
        peer["issuerRef"]
        == operator["issuerRef"]
        == {
            "name": "ours",
            "kind": "ClusterIssuer",
            "group": "cert-manager.io",
        }
    )
    dialled = {
        word.split("=")[-1]
        for word in node_arguments(helm, tmp_path, MATRIX["issued"], 0)
        if word.startswith("--member=")
    }
    assert len(dialled) == 7
    hosts = {address.partition(":")[0] for address in dialled}
    services = {name for kind, name in manifests if kind == "Service"}
    hosts |= services | {f"{name}.db.svc" for name in services} | {"localhost"}
    (endpoint,) = one(manifests, "ServiceMonitor")["spec"]["endpoints"]
    assert endpoint["tlsConfig"]["ca"]["secret"]["name"] == peer["secretName"]
    assert hosts | {endpoint["tlsConfig"]["serverName"]} <= set(peer["dnsNames"])
    assert "*.demo-raftstorage-replicas.db.svc.example.internal" in peer["dnsNames"]
    few = parse(template(helm, [*MATRIX["issued"], "replicaCount=1"]))
    assert few["Certificate", "demo-raftstorage-peer"]["spec"] == peer, "resizing would reissue the certificate"


def test_all_pods_trust_the_ca_bundle(helm: str) -> None:
    sets = [*MATRIX["issued"], "readReplicas.count=1", "shrinkFrom=7", "tls.authoritiesConfigMapName=both"]
    manifests = parse(template(helm, sets))
    for (kind, name), made in pods_of(manifests).items():
        (sources,) = (each["projected"]["sources"] for each in made["spec"]["volumes"] if each["name"] == "tls")
        owner = "peer" if kind == "StatefulSet" else "operator"
        files = {
            item["path"]: source["name"]
            for each in sources
            for source in each.values()
            for item in source["items"]
        }
        own = f"demo-raftstorage-{owner}-tls"
        assert files == {"tls.crt": own, "tls.key": own, "ca.crt": "both", "ca.crl": "both"}, name
    (endpoint,) = one(manifests, "ServiceMonitor")["spec"]["endpoints"]
    assert endpoint["tlsConfig"]["ca"] == {"configMap": {"name": "both", "key": "ca.crt"}}


def test_large_numbers_are_rendered_as_integers(helm: str) -> None:
    """By default, Go templates print 4294967296 as 4.294967296e+09."""
    assert "--max-transaction-bytes=4294967296\n" in template(helm, [])


def test_cluster_id_is_stable_and_unique_per_release(helm: str) -> None:
    def cluster_id(release: str, sets: list[str]) -> str:
        found = re.search(r"--cluster-id=([0-9a-f]{32})\n", template(helm, sets, release))
        assert found
        return found[1]

    assert cluster_id("a", []) == cluster_id("a", ["node.tickMs=20"])
    assert cluster_id("a", []) != cluster_id("b", [])
    assert cluster_id("a", ["clusterId=" + "ab" * 16]) == "ab" * 16


def test_service_monitor_needs_the_operator(helm: str) -> None:
    monitored = parse(template(helm, MATRIX["monitored"]))
    monitor = one(monitored, "ServiceMonitor")["spec"]
    selector = monitor["selector"]["matchLabels"].items()
    chosen = [
        v for (k, _), v in monitored.items() if k == "Service" and selector <= v["metadata"]["labels"].items()
    ]
    assert len(chosen) == 1, "a node scraped through several services counts several times"
    (endpoint,) = monitor["endpoints"]
    assert endpoint["port"] in {port["name"] for port in chosen[0]["spec"]["ports"]}
    # Without this relabeling, alerts would treat the removal of the last read replica as the loss of a cluster.
    assert {"targetLabel": "job", "replacement": chosen[0]["metadata"]["name"]} in endpoint["relabelings"]

    without = run(helm, "template", "demo", str(CHART), "--set", "metrics.serviceMonitor.enabled=true")
    assert without.returncode == 0 and "kind: ServiceMonitor" not in without.stdout


def test_notes_explain_how_to_connect(helm: str, tmp_path: Path) -> None:
    """Without a cluster helm prints no notes, so a copy of the chart renders them into a manifest."""
    chart = tmp_path / "raftstorage"
    shutil.copytree(CHART, chart)
    (chart / "templates" / "NOTES.txt").rename(chart / "notes")
    (chart / "templates" / "notes.yaml").write_text('notes: {{ tpl (.Files.Get "notes") . | toJson }}')
    done = run(helm, "template", "demo", str(chart), "-n", "db", "--show-only", "templates/notes.yaml")
    assert done.returncode == 0, done.stderr
    addresses = re.search(r'ClientStorage\("([^"]+)", tls="/tls"\)', yaml.safe_load(done.stdout)["notes"])
    assert addresses
    args = node_arguments(helm, tmp_path, [], 0)
    members = [word.split("=")[2] for word in args if word.startswith("--member=")]
    assert addresses[1].split(",") == members


def test_long_release_names_stay_dns_labels(helm: str) -> None:
    for kind, name in parse(template(helm, [], release="r" * 53)):
        assert len(name) + len("-6") <= 63, (kind, name)


def test_a_release_follows_another_cluster(helm: str) -> None:
    """The follower pod has a Secret for each cluster, and no service or disruption budget selects it as a node."""
    sets = ["follow.site=there:7441\\,other:7441", "follow.tlsSecretName=theirs", "tls.secretName=ours"]
    manifests = parse(template(helm, sets))
    follower = manifests["Deployment", "demo-raftstorage-follower"]["spec"]
    (container,) = follower["template"]["spec"]["containers"]
    assert container["command"][4:] == ["raftstorage", "follow"]
    site, to, tls = container["args"]
    assert (site, tls) == ("there:7441,other:7441", "--site-tls=/site-tls")
    assert len(to.removeprefix("--cluster=").split(",")) == 3
    secrets = {each["name"]: each["secret"]["secretName"] for each in follower["template"]["spec"]["volumes"][1:]}
    assert secrets == {"tls": "ours", "site-tls": "theirs"}
    selector = follower["selector"]["matchLabels"].items()
    chosen = [owner for owner, pod in pods_of(manifests).items() if selector <= pod["metadata"]["labels"].items()]
    assert chosen == [("Deployment", "demo-raftstorage-follower")]
    assert not any(kind == "Deployment" for kind, _ in parse(template(helm, [])))


def test_a_release_follows_a_backup(helm: str) -> None:
    sets = ["follow.site=s3://bucket/site", "follow.secretName=keys", "follow.env.AWS_REGION=north"]
    manifests = parse(template(helm, [*sets, "follow.serviceAccount.annotations.role=reads"]))
    pod = manifests["Deployment", "demo-raftstorage-follower"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["args"][0] == "s3://bucket/site"
    assert container["envFrom"] == [{"secretRef": {"name": "keys"}}]
    assert {"name": "AWS_REGION", "value": "north"} in container["env"]
    assert manifests["ServiceAccount", pod["serviceAccountName"]]["metadata"]["annotations"] == {"role": "reads"}
