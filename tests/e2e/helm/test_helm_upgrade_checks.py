"""The chart refuses an upgrade that would lock out callers, drop the backup or leave a voter without a machine."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from raftstorage.client import ClientStorage

from tests.e2e.helm.api_server import ApiServer, Object
from tests.support.certificates import Authority
from tests.support.helm.charts import PLAINTEXT, Manifests, parse, stateful_set, template
from tests.support.helm.pods import NAME, command, task_pod
from tests.support.in_process import Nodes

BOTH = ["insecure=true"]
OWN = ["tls.secretName=nodes"]
BACKUP = ["backup.to=s3://bucket"]


def upgrade(helm: str, old: list[str], new: list[str], machines: str = "abc") -> Manifests:
    """Render `new` against a release with the values `old`, whose voters run on `machines`."""
    voters = stateful_set(parse(template(helm, old)))
    voters["metadata"]["annotations"] |= {
        "meta.helm.sh/release-name": "demo",
        "meta.helm.sh/release-namespace": "db",
    }
    pods: list[Object] = [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"{NAME}-{i}"}, "spec": {"nodeName": machine}}
        for i, machine in enumerate(machines)
    ]
    with ApiServer([voters, *pods]) as api_server:
        return parse(template(helm, new, more=["--dry-run=server", *api_server.options]))


def list_hooks(manifests: Manifests) -> list[str]:
    hooks = {
        name: each["metadata"].get("annotations", {}) for (kind, name), each in manifests.items() if kind == "Job"
    }
    return sorted(
        name.removeprefix(f"{NAME}-") for name in hooks if hooks[name].get("helm.sh/hook") == "pre-upgrade"
    )


@pytest.mark.parametrize(
    ("old", "new", "refusal"),
    [
        (PLAINTEXT, [], "1. Upgrade with --set insecure=true,tls.generate=true,"),
        (PLAINTEXT, OWN, "1. Upgrade with --set insecure=true,tls.generate=true,"),
        (PLAINTEXT, [*BOTH, "image.tag=0.15.0"], "cannot generate certificates.*tls.generate=false"),
        ([*PLAINTEXT, "follow.site=there:1"], [*BOTH, "follow.site=there:1"], "follow.tlsSecretName"),
        (OWN, [], "--reset-then-reuse-values"),
        (OWN, BOTH, "--reset-then-reuse-values"),
        (["tls.issuer.name=ours", "tls.authoritiesConfigMapName=both"], [], "--reset-then-reuse-values"),
        ([], ["tls.generate=false"], "also set insecure=true"),
        (BACKUP, [], "backup.expected=false"),
    ],
)
def test_a_harmful_upgrade_is_refused(helm: str, old: list[str], new: list[str], refusal: str) -> None:
    with pytest.raises(AssertionError, match=refusal):
        upgrade(helm, old, new)


def test_a_plaintext_secondary_site_is_also_protected_without_lookup(helm: str) -> None:
    values = [*BOTH, "follow.site=there:1"]
    with pytest.raises(AssertionError, match=r"follow\.tlsSecretName"):
        template(helm, values)
    template(helm, [*values, "follow.tlsSecretName=primary"])
    template(helm, [*PLAINTEXT, "follow.site=there:1"])


@pytest.mark.parametrize(
    ("old", "new", "machines", "hooks"),
    [
        ([], [], "abc", []),
        (PLAINTEXT, PLAINTEXT, "abc", []),
        (PLAINTEXT, BOTH, "abc", ["certs-first"]),
        (BOTH, [], "abc", ["check"]),
        (BACKUP, ["backup.expected=false"], "abc", []),
        (OWN, OWN, "aab", ["check"]),
        (OWN, [*OWN, "separateMachines=true"], "aab", ["check"]),
        (OWN, [*OWN, "spreadVoters=false"], "aab", []),
    ],
)
def test_the_hooks_of_an_upgrade(
    helm: str, old: list[str], new: list[str], machines: str, hooks: list[str]
) -> None:
    assert list_hooks(upgrade(helm, old, new, machines)) == hooks


def test_the_job_may_touch_only_its_own_secrets_and_plaintext_needs_no_role(helm: str) -> None:
    (rule,) = parse(template(helm, ["databases={shop,Shop}"]))["Role", f"{NAME}-certs"]["rules"]
    assert len(set(rule["resourceNames"])) == 7 and all(each.startswith(NAME) for each in rule["resourceNames"])
    assert not [kind for kind, _ in parse(template(helm, PLAINTEXT)) if kind == "Role"]


def run_check(helm: str, values: list[str], nodes: Nodes, tls: Path, machine: str = "") -> str:
    """Run the hook that `helm template` renders, as a pod on `machine`. Return its refusal, or ""."""
    _, *words = command(task_pod(parse(template(helm, values)), "check")["spec"])
    words = [word.replace("$(MACHINE)", machine) for word in words]
    words += [f"--cluster={nodes.addresses}", "--service=localhost:1"]
    variables = os.environ | {"RAFTSTORAGE_TLS": str(tls)}
    done = subprocess.run([sys.executable, *words], env=variables, capture_output=True, text=True)
    assert "Traceback" not in done.stderr, done.stderr
    return done.stderr if done.returncode else ""


def test_without_lookup_the_hook_stops_each_skipped_step(helm: str, tmp_path: Path) -> None:
    authority = Authority()
    node, admin = authority.issue(tmp_path / "node", "peer"), authority.issue(tmp_path / "admin", "operator")
    with closing(Nodes(tmp_path, count=1, insecure=True)) as nodes:
        assert "no generated certificates" in run_check(helm, [], nodes, tmp_path / "missing")
        assert "has no TLS yet" in run_check(helm, [], nodes, admin)
        nodes.stop(1)
        nodes.start(1, tls=node)
        with closing(ClientStorage(nodes.addresses)):
            assert "127.0.0.1 still connect" in run_check(helm, [], nodes, admin)
        assert not run_check(helm, [], nodes, admin)


def test_without_lookup_the_hook_stops_a_rule_that_a_voter_cannot_meet(helm: str, tmp_path: Path) -> None:
    with closing(Nodes(tmp_path, {"machine": "b"}, machine="a")) as nodes:
        assert "spreadVoters=false" in run_check(helm, PLAINTEXT, nodes, tmp_path, machine="c")
        assert not run_check(helm, PLAINTEXT, nodes, tmp_path, machine="b"), "there are only two machines"
        assert "separateMachines=false" in run_check(helm, [*PLAINTEXT, "separateMachines=true"], nodes, tmp_path)
