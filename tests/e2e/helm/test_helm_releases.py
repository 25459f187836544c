"""The chart with the real helm against an existing release: lookups, and every way to resize."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.e2e.helm.api_server import ApiServer, Object
from tests.support.helm.charts import CHART, notes, parse, pinned_helm, run, stateful_set, template

NAME = "demo-raftstorage"


@pytest.fixture(scope="module", params=[3, 4], ids=["helm3", "helm4"])
def helm(request: pytest.FixtureRequest) -> str:
    return pinned_helm(request.param)


def installed_stateful_set(helm: str, founding_count: int, *, size: str = "20Gi", now: int = 0) -> Object:
    """Return a StatefulSet installed with `founding_count` replicas, and scaled to `now` with kubectl."""
    stateful = stateful_set(parse(template(helm, [f"replicaCount={founding_count}"])))
    stateful["metadata"]["annotations"] |= {
        "meta.helm.sh/release-name": "demo",
        "meta.helm.sh/release-namespace": "db",
    }
    stateful["spec"]["replicas"] = now or founding_count
    stateful["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] = size
    return stateful


def lookup_options(api_server: ApiServer) -> list[str]:
    """Return the helm options that render the chart against the server's existing objects."""
    return ["--dry-run=server", *api_server.options]


def claim(ordinal: int) -> Object:
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": f"data-{NAME}-{ordinal}"}}


@pytest.mark.parametrize(
    ("founding_count", "now"), [(5, 5), (5, 3), (3, 5)], ids=["helm", "scaled down", "scaled up"]
)
def test_members_beyond_the_new_size_are_removed(helm: str, tmp_path: Path, founding_count: int, now: int) -> None:
    with ApiServer([installed_stateful_set(helm, founding_count, now=now)]) as api_server:
        manifests = parse(template(helm, ["replicaCount=3"], more=lookup_options(api_server)))
        output = notes(helm, ["replicaCount=3"], tmp_path, lookup_options(api_server))
    (container,) = manifests["Job", f"{NAME}-shrink"]["spec"]["template"]["spec"]["containers"]
    assert [each.partition(".")[0] for each in container["args"][:3]] == [
        f"{NAME}-3",
        f"{NAME}-4",
        "--cluster=" + NAME + "-0",
    ]
    assert f"kubectl delete pvc -n db data-{NAME}-3 data-{NAME}-4\n" in output


def test_notes_mention_leftover_volumes(helm: str, tmp_path: Path) -> None:
    with ApiServer([installed_stateful_set(helm, 3), claim(2), claim(4)]) as api_server:
        output = notes(helm, ["replicaCount=5"], tmp_path, lookup_options(api_server))
    assert f"kubectl delete pvc -n db data-{NAME}-4" in output
    assert f"data-{NAME}-2" not in output, "a running pod's volume must not be listed"
    assert f"data-{NAME}-3" not in output, "a volume that does not exist must not be listed"


@pytest.mark.parametrize(
    ("installed_size", "founding_count"),
    [("20Gi", "20Gi"), ("1Ti", "1024Gi"), ("1536Gi", "1.5Ti"), ("20G", "20000M")],
)
def test_equal_sizes_in_other_units_are_accepted(helm: str, installed_size: str, founding_count: str) -> None:
    with ApiServer([installed_stateful_set(helm, 3, size=installed_size)]) as installed_size:
        assert template(helm, [f"persistence.size={founding_count}"], more=lookup_options(installed_size))


def test_changed_volume_size_is_refused_with_instructions(helm: str) -> None:
    with (
        ApiServer([installed_stateful_set(helm, 3)]) as api_server,
        pytest.raises(AssertionError, match=r"from 20Gi to 40Gi .*kubectl patch pvc .*foundingReplicaCount=3"),
    ):
        template(helm, ["replicaCount=5", "persistence.size=40Gi"], more=lookup_options(api_server))


def test_volumes_can_be_grown_as_instructed(helm: str) -> None:
    with Release(helm, 3) as release:
        release.resize(5)
        pods = release.api_server.objects["StatefulSet", NAME]["spec"]["template"]
        with pytest.raises(AssertionError, match="--cascade=orphan"):
            release.resize(5, "--set=persistence.size=40Gi")
        del release.api_server.objects["StatefulSet", NAME]
        release.resize(5, "--set=persistence.size=40Gi", "--set=foundingReplicaCount=3")
        spec = release.api_server.objects["StatefulSet", NAME]["spec"]
        assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] == "40Gi"
        assert spec["template"] == pods, "the pods would be restarted"


def test_reused_values_of_an_older_chart_leave_the_pods_as_they_are(helm: str, tmp_path: Path) -> None:
    older = shutil.copytree(CHART, tmp_path / "chart")
    defaults = yaml.safe_load((older / "values.yaml").read_text())
    for name in (
        "podSecurityContext",
        "securityContext",
        "readReplicas",
        "networkPolicy",
        "drill",
        "separateMachines",
        "spreadVoters",
        "updateStrategy",
    ):
        del defaults[name]
    del defaults["tls"]["generate"]
    defaults["metrics"] = {"serviceMonitor": defaults["metrics"]["serviceMonitor"]}
    (older / "values.yaml").write_text(yaml.safe_dump(defaults))
    with Release(helm, 3, older) as release:
        pods = release.api_server.objects["StatefulSet", NAME]["spec"]["template"]
        assert pods["spec"]["securityContext"]["fsGroup"]
        for more in (["--reuse-values", "--set=readReplicas.count=2"], []):
            release.resize(5, *more)
            assert release.api_server.objects["StatefulSet", NAME]["spec"]["template"] == pods


class Release:
    """An installed release. `jobs` lists each Job with the pod count at its creation, and `ends` sets its
    result.
    """

    def __init__(self, helm: str, replicas: int, chart: Path = CHART) -> None:
        self.ends: bool | None = True
        self.jobs: list[tuple[str, int]] = []
        self.api_server = ApiServer(ends=self._job)
        self._helm = helm
        self._chart, self._replicas = chart, replicas

    def __enter__(self) -> Release:
        self.api_server.__enter__()
        try:
            self.do("install", str(self._chart), "--set", f"replicaCount={self._replicas}")
        except BaseException:
            self.api_server.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *error: Any) -> None:
        self.api_server.__exit__(*error)

    def _job(self, job: Object) -> bool | None:
        if re.search("-(certs|check)", job["metadata"]["name"]):  # these Jobs remove no member
            return True
        self.jobs.append((job["metadata"]["name"], self.replicas))
        return self.ends

    @property
    def replicas(self) -> int:
        return int(self.api_server.objects["StatefulSet", NAME]["spec"]["replicas"])

    def resize(self, replicas: int, *more: str) -> str:
        return self.do("upgrade", str(CHART), "--set", f"replicaCount={replicas}", *more)

    def do(self, verb: str, *args: str) -> str:
        """Run helm and return its output. Fails if helm fails or leaves a Job behind, which would keep running."""
        done = run(self._helm, verb, "demo", *args, "-n", "db", *self.api_server.options)
        assert not [name for kind, name in self.api_server.objects if kind == "Job" and "-certs-" not in name]
        assert done.returncode == 0, done.stderr
        return done.stdout


def test_members_are_removed_before_their_pods_stop(helm: str) -> None:
    with Release(helm, 3) as release:
        release.resize(5)
        assert (release.jobs, release.replicas) == ([], 5)
        release.do("rollback", "1")
        assert (release.jobs, release.replicas) == ([(f"{NAME}-rollback", 5)], 3)
        release.resize(1)
        assert (release.jobs[1:], release.replicas) == ([(f"{NAME}-shrink", 3)], 1)
        release.resize(1, "--set=readReplicas.count=2")
        release.resize(1)
        assert release.jobs[2:] == [(f"{NAME}-shrink", 1)], "the read replicas must be removed as well"


def test_no_pod_stops_if_its_member_could_not_be_removed(helm: str) -> None:
    with Release(helm, 3) as release:
        release.resize(5)
        release.ends = None
        with pytest.raises(AssertionError, match=r"hooks failed: .*(timed out|deadline)"):
            release.resize(3, "--timeout=1s")
        release.ends = False
        with pytest.raises(AssertionError, match=f"(?i)job.*{NAME}-shrink .*failed"):
            release.resize(3)
        with pytest.raises(AssertionError, match=f"(?i)job.*{NAME}-rollback .*failed"):
            release.do("rollback", "1")
        assert (len(release.jobs), release.replicas) == (3, 5)
        release.ends = True
        release.do("rollback", "1")  # helm refuses upgrades until the failed rollback is repeated
        release.resize(5)
        assert (len(release.jobs), release.replicas) == (4, 5)


def test_notes_explain_resizing_after_kubectl_scale(helm: str) -> None:
    """kubectl then owns the `replicas` field, and Helm 4 needs a flag to take it back."""
    with Release(helm, 3) as release:
        flags = set(re.findall(r"--force\S+", release.resize(5)))
        release.api_server.scale(NAME, 7)
        if helm == pinned_helm(4):
            with pytest.raises(AssertionError, match=r"conflict with .*\.spec\.replicas"):
                release.resize(3)
        release.resize(3, *flags)
        assert release.replicas == 3
        release.api_server.scale(NAME, 7)
        release.do("rollback", "2", *flags)
        assert release.replicas == 5
        for replicas in (0, 5):  # stopping the cluster for a while causes no conflict
            release.api_server.scale(NAME, replicas)
        release.resize(3)
        assert release.replicas == 3


def test_failed_atomic_upgrade_is_rolled_back_safely(helm: str) -> None:
    """No pod ever becomes ready here, so --atomic rolls back automatically."""
    with Release(helm, 3) as release:
        with pytest.raises(AssertionError, match="while rolling back"):
            release.resize(5, "--atomic", "--timeout=2s")
        assert (release.jobs, release.replicas) == ([(f"{NAME}-rollback", 5)], 3)
