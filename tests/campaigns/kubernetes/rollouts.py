"""Checks of upgrades and rollbacks, also while a machine is cut off or dead."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto.transport.tls import client_access
from ZODB.blob import Blob

from tests.campaigns.kubernetes import images, manual
from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.features import OFFLOADED_BYTES
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.recovery import backup_values
from tests.campaigns.kubernetes.release import SMALL, Release, is_ready, report
from tests.campaigns.kubernetes.workers import Worker, Workers, three_machines

STEPS = ("upgrade_and_roll_back", "lose_first_voter", "repair_by_upgrade", "run_jobs_twice")
JOBS = ("backup", "offloader")
BLOB_BYTES = 100_000


def check_strategies(objects: Release) -> None:
    """Kubernetes accepts each change of a strategy and its rollback, from Helm 3 and 4. No pod has to run."""
    release = Release(objects.machine, "unscheduled")
    values = {
        "nodeSelector": {"machine": "none"},
        "tls": {"secretName": "unused"},
        "backup": backup_values("unscheduled", follow=True),
        "blobStore": {"url": "s3://blobs"},
        "follow": {"site": "primary:7441"},
    }
    rolling = dict.fromkeys(("voters", *JOBS, "follower"), "RollingUpdate")
    on_volume = "--set backup.to=/backup,backup.volume.persistentVolumeClaim.claimName=backups"
    changes = [
        ("", rolling),
        (on_volume, rolling | {"backup": "Recreate"}),
        ("--set updateStrategy=OnDelete", rolling | {"backup": "Recreate", "voters": "OnDelete"}),
    ]
    for helm in ("helm3", "helm"):
        install = f"{helm} install {release.name} {_extract_previous_chart(release)} --no-hooks -f -"
        release.sh(install, stdin=json.dumps(values))
        history = [_read_specs(release)]
        for options, expected in changes:
            release.sh(f"{helm} upgrade {release.name} helm/raftstorage --reuse-values --no-hooks {options}")
            history.append(specs := _read_specs(release))
            types = {
                name: (spec.get("strategy") or spec["updateStrategy"])["type"] for name, spec in specs.items()
            }
            assert types == expected
        for revision in (2, 1, 2, 3, 4, 1):
            release.sh(f"{helm} rollback {release.name} {revision} --no-hooks")
            assert _read_specs(release) == history[revision - 1], f"{helm}, revision {revision}"
        release.delete_with_volumes()


def check_rollouts(objects: Release, first_step: str = STEPS[0]) -> None:
    """A release of the previous version is upgraded, and is then changed while the machine of its pod 0 fails."""
    with three_machines(objects.machine) as workers:
        rollouts = Rollouts(Release(objects.machine, "rolled"), workers)
        for step in STEPS[STEPS.index(first_step) :]:
            report(step)
            getattr(rollouts, step)()
        rollouts.release.delete_with_volumes()


class Rollouts:
    """The steps of `check_rollouts`. Each leaves the release with three ready voters."""

    def __init__(self, release: Release, workers: Workers) -> None:
        self.release, self._workers = release, workers
        self._first, *self._others = (f"{release.fullname}-{number}" for number in range(3))

    def upgrade_and_roll_back(self) -> None:
        release = self.release
        values = {
            "image": {"tag": images.PREVIOUS_TAG},
            "tls": {"secretName": f"{release.name}-tls"},
            "backup": backup_values(release.name, follow=True),
            "blobStore": {"url": "s3://backups/rolled-blobs", "secretName": "blob-keys", "after": "1s"},
        }
        release.issue_certificate()
        release.sh(
            f"helm install {release.name} {_extract_previous_chart(release)} {SMALL} -f -",
            stdin=json.dumps(values),
        )
        self._wait_rolled_out()
        installed = _read_specs(release)
        with self._committing():
            release.upgrade("--set separateMachines=true")  # the new chart runs the previous image
            self._wait_rolled_out()
            release.sh(f"helm rollback {release.name} 1")
            self._wait_rolled_out()
            assert _read_specs(release) == installed
            release.upgrade("--set separateMachines=true --set image.tag=")
            self._wait_rolled_out()
        self._store_blob()

    def lose_first_voter(self) -> None:
        release, worker = self.release, self._gather_jobs()
        survivors = self._read_uids(*self._others)
        with self._committing():
            worker.power_off()
            release.upgrade("--set backup.keep=30d --set blobStore.grace=60d")
            for job in JOBS:
                pod = self._wait_moved(job, worker)
                assert {"--keep=30d", "--grace=60d"} & set(pod["spec"]["containers"][0]["args"])
            self._store_blob()
            release.upgrade("--set updateStrategy=OnDelete --set node.cacheMib=32")
            eventually(self._is_observed, "Kubernetes to see the upgrade")
            self._store_blob()
        assert self._read_uids(*self._others) == survivors

        report("without OnDelete, the other voters restart although pod 0 is dead")
        with release.writer():
            release.upgrade("--set updateStrategy=RollingUpdate")
            eventually(lambda: not survivors & self._read_uids(*self._others), "pods 2 and 1 to be deleted")
            worker.power_on()
            self._wait_rolled_out()

    def repair_by_upgrade(self) -> None:
        """Pod 0 cannot start without a new toleration. The manual's commands restart the others only after it."""
        release, machine = self.release, self._find_first_machine().name
        *repair, resume = manual.block("updateStrategy=OnDelete").replace("objects", release.name).splitlines()
        repair[0] += " --set 'tolerations[0].key=reserved,tolerations[0].operator=Exists'"
        survivors = self._read_uids(*self._others)
        with self._committing():
            release.sh(f"kubectl taint node {machine} reserved:NoSchedule")
            release.recreate_pod(self._first)
            status = f"raftstorage status --cluster {release.service()} --tls {release.fetch_tls()} || true"
            report(shown := release.sh(status))
            assert shown.startswith("degraded") and "check its pod" in shown and "DNS" not in shown
            release.sh("\n".join(repair))
            assert self._read_uids(*self._others) == survivors
            repaired = self._read_uids(self._first)
            release.sh(resume)
            self._wait_rolled_out()
        assert self._read_uids(self._first) == repaired
        assert not survivors & self._read_uids(*self._others)
        release.sh(f"kubectl taint node {machine} reserved-")

    def run_jobs_twice(self) -> None:
        """A machine loses only the control plane, so its jobs keep running beside their replacements."""
        worker = self._gather_jobs()
        rule = ["OUTPUT", "--protocol", "tcp", "--dport", "6443", "--jump", "DROP"]
        with self._committing():
            worker.run("iptables", "--insert", *rule)
            for job in JOBS:
                self._wait_moved(job, worker)
            for _ in range(3):
                self._store_blob()
            report(self.release.sh(f"kubectl get pods -l app.kubernetes.io/instance={self.release.name} -o wide"))
            worker.run("iptables", "--delete", *rule)
            self._wait_rolled_out()
        self._store_blob()
        cluster = f"--cluster {self.release.fullname}:7441"
        self.release.toolbox(f"raftstorage blobs verify s3://backups/rolled-blobs {cluster}")
        self.release.toolbox(f"raftstorage backup verify s3://backups/{self.release.name}")

    @contextmanager
    def _committing(self) -> Iterator[None]:
        with self.release.writer() as writer:
            yield
        assert not writer.errors

    def _store_blob(self) -> None:
        """Commit a blob, and wait until the offloader and the backup have it."""
        release, pod = self.release, self._others[0]
        expected = release.metric(pod, OFFLOADED_BYTES) + BLOB_BYTES
        with release.root(blob_dir=tempfile.mkdtemp(dir=release.directory)) as root:
            root[os.urandom(8).hex()] = Blob(os.urandom(BLOB_BYTES))
        eventually(lambda: release.metric(pod, OFFLOADED_BYTES) >= expected, "the offloader")
        # Compare with a fixed tid, because the backup never has the latest commit of a running writer.
        catalog = Catalog(release.service(), client_access(release.fetch_tls()))
        tid = catalog.list().databases[0].last_tid
        eventually(lambda: any(each.tid >= tid for each in catalog.list().databases[0].subscribers), "the backup")

    def _find_first_machine(self) -> Worker:
        return self._workers[self.release.pods()[self._first]["spec"]["nodeName"]]

    def _gather_jobs(self) -> Worker:
        """Move the backup and the offloader to the machine of pod 0, and return that machine."""
        worker = self._find_first_machine()
        others = " ".join(self._workers.keys() - {worker.name})
        self.release.sh(f"kubectl cordon {others}; kubectl delete pod -l '{self._select(*JOBS)}'")
        self._wait_rolled_out()
        self.release.sh(f"kubectl uncordon {others}")
        assert set(self.release.machines(self._select(*JOBS)).values()) == {worker.name}
        return worker

    def _wait_moved(self, job: str, worker: Worker) -> Object:
        """Return the job's new pod once it runs. The old pod must still exist on `worker` then."""

        def find_new_pod() -> Object | None:
            pods = json.loads(self.release.sh(f"kubectl get pods -l '{self._select(job)}' -o json"))["items"]
            return next(
                (each for each in pods if is_ready(each) and each["spec"]["nodeName"] != worker.name), None
            )

        pod: Object = eventually(find_new_pod, f"the {job} to leave {worker.name}", interval=2)
        assert worker.name in self.release.machines(self._select(job)).values()
        return pod

    def _select(self, *jobs: str) -> str:
        return f"app.kubernetes.io/instance={self.release.name},app.kubernetes.io/component in ({','.join(jobs)})"

    def _read_uids(self, *names: str) -> set[str]:
        return {pod["metadata"]["uid"] for name, pod in self.release.pods().items() if name in names}

    def _is_observed(self) -> bool:
        voters = json.loads(self.release.sh(f"kubectl get statefulset {self.release.fullname} -o json"))
        return bool(voters["status"]["observedGeneration"] == voters["metadata"]["generation"])

    def _wait_rolled_out(self) -> None:
        self.release.wait_ready()
        for job in JOBS:
            self.release.sh(f"kubectl rollout status deployment/{self.release.fullname}-{job}")


def _extract_previous_chart(release: Release) -> Path:
    return images.extract_previous(release.directory / f"previous-{release.name}") / "helm" / "raftstorage"


def _read_specs(release: Release) -> dict[str, Object]:
    """Return the specs of the release's Deployments by job, and that of its StatefulSet as `voters`."""
    found = release.sh(f"kubectl get statefulset,deployment -l app.kubernetes.io/instance={release.name} -o json")
    return {
        each["metadata"]["name"].removeprefix(release.fullname).lstrip("-") or "voters": each["spec"]
        for each in json.loads(found)["items"]
    }
