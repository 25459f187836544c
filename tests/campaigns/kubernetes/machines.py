"""Checks on three machines, which type the manual's commands in their order, and add none.

The checks themselves only play the site's users, cause the faults, supply new machines and observe.
"""

from __future__ import annotations

import json
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tests.campaigns.kubernetes import binaries, images, manual, zeo_site
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.pauses import measure_pauses
from tests.campaigns.kubernetes.plone import (
    Site,
    edit_pages,
    encode_file,
    prepare_site,
    secret_commands,
    service_url,
    store_endpoint,
    wait_for_service,
)
from tests.campaigns.kubernetes.recovery import wait_for_backup
from tests.campaigns.kubernetes.release import Release, report
from tests.campaigns.kubernetes.workers import Workers, three_machines

NAMESPACE = "moved"
#: Three voters and a read replica.
NODES = 4
UPLOAD_BYTES = 200_000
#: An editor gives up after this time, and saves the next page.
PATIENCE_SECONDS = 30.0
STEPS = ("install", "rehearse", "move", "drain", "lose_leader", "lose_backup", "upgrade", "restore")


def check_machines(objects: Release, first_step: str = STEPS[0]) -> None:
    """A site moves in from ZEO, and keeps all its content when machines die and its namespace is deleted."""
    with three_machines(objects.machine) as workers:
        life = SiteLife(objects, workers)
        for step in STEPS[STEPS.index(first_step) :]:
            began = time.monotonic()
            getattr(life, step)()
            report(f"{step} took {time.monotonic() - began:.0f} s")
        life.release.sh(f"kubectl delete namespace {NAMESPACE}")


def check_shared_machine(objects: Release) -> None:
    """`status` reports two voters on one machine, and the manual's steps separate them."""
    release = Release(objects.machine, "crowded")
    with three_machines(objects.machine) as workers:
        late = max(workers)
        release.sh(f"kubectl cordon {late}")
        release.install()
        release.sh(f"kubectl uncordon {late}")
        machines = list_voters(release)
        shared = max(machines.values(), key=list(machines.values()).count)
        eventually(lambda: shared in read_status(release), "status to report the shared machine")
        with release.writer() as writer:
            _refuse_upgrades(release)
            release.sh(manual.span("kubectl cordon", MACHINE=shared))
            for pod in [pod for pod, machine in machines.items() if machine == shared][1:]:
                replace_volume(release, pod)
                release.wait_ready()
            release.sh(manual.span("kubectl uncordon", MACHINE=shared))
            release.upgrade()
            release.upgrade(values=manual.inline_values("separateMachines: "))
            release.wait_ready()
        assert not writer.errors
        assert len(set(list_voters(release).values())) == 3
        assert shared not in read_status(release)
        release.delete_with_volumes()


def _refuse_upgrades(release: Release) -> None:
    """No upgrade may restart voters that could not return to their machine, even if `lookup` is empty."""
    for options in ("", "--set separateMachines=true"):
        assert "voters share the machine" in release.upgrade(f"--set node.cacheMib=32 {options}", fails=True)
    check = f"{release.fullname}-check"
    render = f"helm template {release.name} helm/raftstorage --kube-version {binaries.VERSION}"
    release.sh(f"kubectl delete job {check}; {render} -s templates/upgrade-checks.yaml | kubectl create -f -")
    assert release.job_result(check) != "Complete"
    assert "spreadVoters=false" in release.sh(f"kubectl logs job/{check}; kubectl delete job {check}")


class SiteLife:
    """The steps of `check_machines`. They keep their state in files, so that the check can resume at any step."""

    def __init__(self, objects: Release, workers: Workers) -> None:
        self._objects, self._workers = objects, workers
        self.release = Release(objects.machine, "objects", NAMESPACE)
        self._url = f"{service_url(NAMESPACE)}/{zeo_site.SITE_ID}"
        self._site = Site(self._url)
        self._uploads = self.release.directory / "uploads"
        name_old, self._install = manual.block("backup.to=,pack").splitlines()
        self._name_old = re.sub(r"(Data\.fs|blobs)\b", rf"{zeo_site.DIRECTORY}/\1", name_old)

    def install(self) -> None:
        prepare_site(self._objects, self.release, readReplicas={"count": 1})
        self._uploads.mkdir()
        zeo_site.start(self.release)
        self.release.sh(self._install)
        self.release.sh(manual.block("go-template"))

    def rehearse(self) -> None:
        self._upload(zeo_site.connect(self.release))
        *commands, forward = manual.block("s/shop/rehearsal/").splitlines()
        self._import("\n".join(commands))
        with self.release.forward_port(forward):
            copy = Site(f"{manual.span('http://localhost')}/{zeo_site.SITE_ID}")
            self._verify_uploads(copy)
            copy.call("", {"@type": "File", "id": "rehearsed", "file": encode_file("only in the rehearsal")})

    def move(self) -> None:
        old_site = zeo_site.connect(self.release)
        self._upload(old_site)
        self._import(manual.block("database drop rehearsal"))
        self._upload(old_site)
        zeo_site.stop(self.release)
        self._import(manual.block("--verify"))
        self.release.sh(manual.block("helm upgrade objects helm/raftstorage -f values.yaml"))
        wait_for_service(self.release)
        self._wait_healthy()
        self._verify_uploads(self._site)
        assert len(set(self.release.machines("app=plone").values())) == 2

    def drain(self) -> None:
        machine = min(self.release.machines("app=plone").values())
        with self._editing("drain"):
            self.release.sh(manual.span("kubectl drain", MACHINE=machine))
            assert read_status(self.release).startswith("degraded")
            self.release.sh(manual.span("kubectl uncordon", MACHINE=machine))
            self._wait_healthy()

    def lose_leader(self) -> None:
        """The leader is pod 0, in which an operator is most likely to run commands."""
        self.release.raftstorage("transfer-leader --to 1")
        machine = list_voters(self.release)[self.release.leader()]
        with self._editing("lose-leader", loses_pod=True):
            self._kill(machine)
            self._workers.add()
            self._replace(machine)
            self._wait_healthy()

    def lose_backup(self) -> None:
        """The backup shares its machine with the read replica. The new machine arrives only after the repair."""
        (machine,) = self.release.machines("app.kubernetes.io/name=raftstorage-replica").values()
        self._move_backup(machine)
        with self._editing("lose-backup", loses_pod=True):
            self._kill(machine)
            self._replace(machine)
            (voter,) = eventually(
                lambda: [pod for pod, on in list_voters(self.release).items() if not on], "a voter"
            )
            claim = f"kubectl get pvc data-{voter} --ignore-not-found"
            eventually(lambda: "Pending" in self.release.sh(claim), "its new claim to wait for a machine")
            self._workers.add()
            self._wait_healthy()

    def upgrade(self) -> None:
        (test_restore,) = (line for line in manual.block("create job try-now").splitlines() if "try-now" in line)
        self.release.sh(test_restore)
        assert self.release.job_result("try-now") == "Complete"
        report(self.release.sh(status_command(self.release)))
        for worker in self._workers.values():
            if worker.is_on:
                worker.tag_image(images.NAME, "upgraded")
        with self._editing("upgrade"):
            self.release.sh(manual.span("image.tag=TAG", TAG="upgraded"))
            self._wait_healthy()
        assert all(
            each["spec"]["containers"][0]["image"].endswith(":upgraded") for each in self.release.pods().values()
        )

    def restore(self) -> None:
        release, before = self.release, self._list_content()
        wait_for_backup(release)
        release.sh(f"kubectl delete namespace {NAMESPACE}")

        values = manual.manifest("restore:", BUCKET=f"backups/{NAMESPACE}")
        values["restore"] |= manual.inline_values('at: ""')
        values["restore"]["env"]["AWS_ENDPOINT_URL"] = store_endpoint(self._objects)
        (release.directory / "restore.yaml").write_text(json.dumps(values))
        release.sh(manual.block("kubectl create namespace", NAMESPACE=NAMESPACE))
        release.sh(secret_commands(release))
        release.sh(manual.block("-f values.yaml -f restore.yaml"))
        release.sh(manual.block("until kubectl wait --for", RELEASE=release.name))
        wait_for_service(release)
        assert self._list_content() == before
        self._verify_uploads(self._site)
        self._wait_healthy()

    # ---- the operator ----------------------------------------------------------------------------------

    def _import(self, commands: str) -> None:
        with self.release.forward_port(manual.span("kubectl port-forward")):
            report(self.release.sh(f"{self._name_old}\n{commands}").strip())

    def _replace(self, machine: str) -> None:
        listing = self.release.sh(manual.block("kubectl delete node", MACHINE=machine))
        pods = re.findall(rf"^{self.release.fullname}\S+", listing, re.MULTILINE)
        report(f"replacing the volumes of {', '.join(pods)}")
        for pod in pods:
            replace_volume(self.release, pod)

    def _wait_healthy(self) -> None:
        self.release.wait_ready(NODES)
        eventually(lambda: read_status(self.release).startswith("healthy"), "a healthy status", interval=2)
        assert self.release.roles() == ["learner", "voter", "voter", "voter"]
        assert len(set(list_voters(self.release).values())) == 3

    # ---- the faults ------------------------------------------------------------------------------------

    def _kill(self, machine: str) -> None:
        """Cut a machine's power, and wait until Kubernetes has noticed."""
        worker = self._workers[machine]
        with measure_pauses(self.release):
            worker.power_off()
            began = time.monotonic()
            status = eventually(lambda: read_status(self.release), "status")
            if status.startswith("unavailable"):  # the nodes have answered during the election
                status = read_status(self.release)
            report(f"{machine} is dead, and after {time.monotonic() - began:.0f} s the status is:\n{status}")
            assert status.startswith("degraded")
            eventually(lambda: not worker.is_ready(), "Kubernetes to notice")

    def _move_backup(self, machine: str) -> None:
        selector = "app.kubernetes.io/name=raftstorage-backup"
        others = " ".join(name for name, worker in self._workers.items() if worker.is_on and name != machine)
        self.release.sh(f"kubectl cordon {others}; kubectl delete pod -l {selector}")
        eventually(lambda: list(self.release.machines(selector).values()) == [machine], "the backup to move")
        self.release.sh(f"kubectl uncordon {others}")

    # ---- the site's users ------------------------------------------------------------------------------

    @contextmanager
    def _editing(self, name: str, *, loses_pod: bool = False) -> Iterator[None]:
        site = Site(self._url, PATIENCE_SECONDS) if loses_pod else self._site
        with edit_pages(site, f"{name}-{secrets.token_hex(2)}", editors=1, loses_pod=loses_pod):
            yield
        self._upload(self._site)
        self.release.sh("kubectl rollout status deployment/plone --timeout=10m")

    def _upload(self, site: Site) -> None:
        for _ in range(2):
            name, content = f"upload-{secrets.token_hex(4)}", secrets.token_hex(UPLOAD_BYTES // 2)
            site.call("", {"@type": "File", "id": name, "file": encode_file(content)})
            (self._uploads / name).write_text(content)

    def _verify_uploads(self, site: Site) -> None:
        expected = {path.name: path.read_text() for path in self._uploads.iterdir()}
        listed = site.call("/@search?portal_type=File&b_size=1000")["items"]
        names = [each["@id"].rpartition("/")[2] for each in listed]
        assert sorted(names) == sorted(expected)
        assert all(site.fetch(f"/{name}/@@download/file") == expected[name] for name in names)
        report(f"Plone serves all {len(names)} uploads")

    def _list_content(self) -> set[str]:
        return {each["@id"] for each in self._site.call("/@search?b_size=100000")["items"]}


def status_command(release: Release) -> str:
    return manual.block("--strict").replace("objects", release.name).strip()


def read_status(release: Release) -> str:
    """Return the output of the manual's command, or "" if kubectl has chosen a dead pod."""
    return release.sh(f"{status_command(release)} || true")


def replace_volume(release: Release, pod: str) -> None:
    status = read_status(release)
    assert status.startswith(("healthy", "degraded")), status
    release.sh(manual.block("--wait=false", POD=pod))


def list_voters(release: Release) -> dict[str, str]:
    """Return the machine of each voter's pod."""
    machines = release.machines(f"raftstorage/cluster={release.fullname}")
    return {pod: machine for pod, machine in machines.items() if "replica" not in pod}
