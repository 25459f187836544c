"""Checks of a release that was set up by the previous version's manual, and is upgraded under load.

Each release is upgraded by the changelog. Its backup is then restored, and must have every acknowledged commit.
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto import SOFTWARE_VERSION
from raftstorage.proto.transport.tls import client_access

from tests.campaigns.kubernetes import images, manual
from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.machines import read_status
from tests.campaigns.kubernetes.plone import (
    PASSWORD,
    STORE_KEYS,
    Site,
    edit_pages,
    service_url,
    store_endpoint,
    wait_for_service,
)
from tests.campaigns.kubernetes.recovery import restore_job
from tests.campaigns.kubernetes.release import SMALL, Release, report
from tests.campaigns.kubernetes.replacement import add_content, finish, prepare, read_content
from tests.campaigns.kubernetes.workers import three_machines
from tests.support import released

#: Commits numbers and prints them, until the file /dev/shm/stop exists. It exits if a commit fails.
APPLICATION = """
import os, time, ZODB
from BTrees.IOBTree import IOBTree
from raftstorage.client import ClientStorage

db = ZODB.DB(ClientStorage("objects-raftstorage-write:7441"))
with db.transaction() as connection:
    connection.root()["NAME"] = IOBTree()
number = 0
while not os.path.exists("/dev/shm/stop"):
    number += 1
    with db.transaction() as connection:
        connection.root()["NAME"][number] = number
    print("committed", number, flush=True)
    time.sleep(0.25)
"""


def check_upgrade(objects: Release) -> None:
    """A release with a continuous backup is upgraded by the changelog, while an application commits."""
    old = ApplicationRelease(objects, "upgraded", "--set backup.follow=true")
    with old.run_application("application"):
        old.prepare_upgrade()
        old.release.sh(_read_upgrade_command())
        old.wait_for_jobs()
    old.restore()


def check_plone_upgrade(objects: Release) -> None:
    """The Plone example is upgraded by the changelog, on three machines, while editors save."""
    with three_machines(objects.machine) as workers:
        for worker in workers.values():
            worker.tag_image(images.PREVIOUS_NAME, released.software(released.PREVIOUS).version())
        old = PloneRelease(objects, "renovated")
        with old.editing("nodes"):
            old.prepare_upgrade()
            old.release.sh(_read_upgrade_command())
            old.wait_for_jobs()
        with old.editing("plone"):
            old.apply_plone()
        old.restore()


class PreviousRelease:
    """The release `objects` in a new namespace, with the previous version's checkout in `previous/`."""

    #: Whether the backup is a Deployment, and not a CronJob.
    follows = True

    def __init__(self, objects: Release, namespace: str) -> None:
        self.release = release = Release(objects.machine, "objects", namespace)
        release.prepare_namespace()
        checkout = images.extract_previous(release.directory / "previous")
        self._pages = str(checkout / "docs" / "operations" / manual.CHART_PAGES)
        self._software = released.software(released.PREVIOUS)
        self._endpoint = store_endpoint(objects)
        self._placeholders = STORE_KEYS | {"NAMESPACE": namespace, "BUCKET": f"backups/{namespace}"}
        self._job_numbers = itertools.count()
        release.machine.tag_image(images.PREVIOUS_NAME, self._software.version())

    def read_block(self, containing: str) -> str:
        return manual.block(containing, self._pages, PASSWORD=PASSWORD, **self._placeholders).strip()

    def save_values(self, containing: str, **more_values: object) -> None:
        values = manual.manifest(containing, self._pages, **self._placeholders) | more_values
        values["backup"]["env"]["AWS_ENDPOINT_URL"] = self._endpoint
        for path in ("values.yaml", "previous/values.yaml"):
            (self.release.directory / path).write_text(json.dumps(values))

    def type_commands(self, commands: str) -> None:
        """Run commands in the previous checkout, with that version's `raftstorage`."""
        program = f'PYTHONSAFEPATH=1 PYTHONPATH={self._software.path} {self._software.python} -m raftstorage "$@"'
        self.release.sh(f"raftstorage() {{ {program}; }}; cd previous\n{commands}")

    def prepare_upgrade(self) -> None:
        """Test a restore, and check the status."""
        self.wait_for_jobs()
        self._run_job("backup-try")
        status = read_status(self.release)
        assert status.startswith("healthy"), status

    def wait_for_jobs(self) -> None:
        """Wait until the backup has every commit that was made before this call."""
        before = {each.name: each.last_tid for each in self._list_databases()}
        if self.follows:
            backup = f"deployment/{self.release.fullname}-backup"
            self.release.sh(f"kubectl rollout status {backup}")
        else:
            self._run_job("backup")

        def is_saved() -> bool:
            databases = (each for each in self._list_databases() if each.name in before)
            return all(any(copy.tid >= before[each.name] for copy in each.subscribers) for each in databases)

        eventually(is_saved, "the backup", interval=2)
        if self.follows:
            report(self.release.sh(f"kubectl logs {backup} --tail=12; kubectl get pods"))

    def check_health(self) -> None:
        """All nodes must run the new version, and every scheduled Job must work."""
        release = self.release
        release.wait_ready()
        self.wait_for_jobs()
        assert {each["spec"]["containers"][0]["image"] for each in release.pods().values()} == {images.NAME}
        for cronjob in release.sh("kubectl get cronjob -o name").split():
            self._run_job(cronjob.partition(f"{release.fullname}-")[2])
        report(status := release.sh(manual.block("--strict")))
        assert self._software.version() not in status

    def read_restore_values(self) -> Object:
        values = manual.manifest("restore:", **self._placeholders)
        values["restore"] |= manual.inline_values('at: ""')
        values["restore"]["env"]["AWS_ENDPOINT_URL"] = self._endpoint
        return values

    def _list_databases(self) -> list:
        catalog = Catalog(self.release.service(), client_access(self.release.fetch_tls()))
        return list(catalog.list().databases)

    def _run_job(self, cronjob: str) -> None:
        name = f"{cronjob}-{next(self._job_numbers)}"
        self.release.sh(f"kubectl create job {name} --from=cronjob/{self.release.fullname}-{cronjob}")
        report(f"{name}: {self.release.job_log(name).strip()}")


class ApplicationRelease(PreviousRelease):
    """The previous manual's first install, with its backup to a bucket."""

    def __init__(self, objects: Release, namespace: str, options: str = "") -> None:
        super().__init__(objects, namespace)
        self.follows = "backup.follow" in options
        #: The number of acknowledged commits of each application.
        self._commits: dict[str, int] = {}
        self.save_values("# the retention policy")
        _, create_keys = self.read_block("secret generic backup-keys").split("\n", 1)
        _, install, test = self.read_block("helm test objects").splitlines()
        self.type_commands(f"{create_keys}\n{install} {SMALL} -f values.yaml {options}\n{test}")

    @contextmanager
    def run_application(self, name: str) -> Iterator[None]:
        """Commit from a pod with the previous version's client. No commit may fail."""
        self._start_application(name)
        log = f"kubectl logs {name} || true"
        eventually(lambda: "committed" in self.release.sh(log), f"a commit of {name}", interval=2)
        yield
        self.release.sh(f"kubectl exec {name} -- touch /dev/shm/stop || true")
        self._commits[name] = len(re.findall(r"^committed \d+$", self.release.pod_log(name), re.MULTILINE))

    def restore(self) -> None:
        """The release and its restored backup must both have every acknowledged commit."""
        self.check_health()
        self._verify_commits(self.release)
        values = self.read_restore_values()
        del values["restore"]["encryptionSecretName"]
        (self.release.directory / "restore.yaml").write_text(json.dumps(values))
        self.release.sh(manual.block("helm get values") + manual.block("helm install restored"))
        restored = Release(self.release.machine, "restored", self.release.namespace)
        assert restored.job_result(restore_job(restored)) == "Complete"
        self._verify_commits(restored)
        report(f"the release and its backup have all commits: {self._commits}")
        restored.sh(f"kubectl delete namespace {restored.namespace} --wait=false")

    def _verify_commits(self, release: Release) -> None:
        with release.root(tls=release.fetch_tls()) as root:
            for name, count in self._commits.items():
                assert list(root[name]) == list(range(1, count + 1))

    def _start_application(self, name: str) -> None:
        pod = self.release.application_pod(APPLICATION.replace("NAME", name), f"{self.release.fullname}-app-tls")
        pod["metadata"]["name"] = name
        (container,) = pod["spec"]["containers"]
        container["image"] = images.PREVIOUS_NAME
        container["env"] = [{"name": "RAFTSTORAGE_TLS", "value": "/tls"}]
        self.release.sh("kubectl apply -f -", stdin=json.dumps(pod))


class PloneRelease(PreviousRelease):
    """The previous manual's section "Run Plone", with that version's client in Plone's image."""

    def __init__(self, objects: Release, namespace: str, **more_values: object) -> None:
        super().__init__(objects, namespace)
        self.save_values("pack: {days", **more_values)
        commands = [
            self.read_block("-t REGISTRY/plone-site").splitlines()[-1],
            f"sed -i 's/plone-site:1/plone-site:{images.PREVIOUS_TAG}/' helm/examples/plone/*.yaml",
            manual.span("backup keygen", self._pages),
            self.read_block("secret generic backup-keys"),
            self.read_block("plone-admin"),
        ]
        self.type_commands("\n".join(commands))
        wait_for_service(self.release)
        self._site = Site(f"{service_url(namespace)}/Plone")
        self._site.call("", {"@type": "Folder", "id": "content", "title": "content"})
        self._contents = add_content(self._site, "installed")

    @contextmanager
    def editing(self, name: str) -> Iterator[None]:
        with edit_pages(self._site, name):
            yield
        self._contents |= add_content(self._site, name)

    def apply_plone(self) -> None:
        """Apply the new manifest with the new image."""
        release = self.release
        release.sh(manual.block("-t REGISTRY/plone-site").splitlines()[-1])
        # The example's sticky sessions would send all editors to one pod.
        release.sh("sed '/sessionAffinity:/d' helm/examples/plone/plone.yaml | kubectl apply -f -")
        release.sh("kubectl rollout status deployment/plone --timeout=10m")

    def restore(self) -> None:
        """Replace the release from its backup, under the same name. Plone must have the same content."""
        release = self.release
        self.check_health()
        before = self._list_content()
        prepare(release, self.read_restore_values())
        release.sh(manual.block("kubectl patch pv "))
        finish(release)
        assert self._list_content() == before
        assert read_content(self._site) == self._contents
        report(f"the restored site has all {len(before)} items")
        release.sh(f"kubectl delete namespace {release.namespace}")

    def _list_content(self) -> set[str]:
        return {each["@id"] for each in self._site.call("/@search?b_size=100000")["items"]}


def _read_upgrade_command() -> str:
    return manual.span("image.tag=TAG", TAG=SOFTWARE_VERSION)
