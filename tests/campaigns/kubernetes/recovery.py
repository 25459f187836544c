"""Checks of backups, restores, a secondary site and recovery from quorum loss."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import pytest
import yaml
from raftstorage.client import AccessDenied, ClientDisconnected
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.proto.transport.tls import client_access

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.machine import ADDRESS, eventually
from tests.campaigns.kubernetes.release import NAMESPACE, Release
from tests.unit.ops.backups.real_stores import seaweedfs

HTTPS_PORT = 8443
#: What docs/operations/sizing.md advises for the jobs, with blobs of a few MiB.
JOB_RESOURCES = {"requests": {"ephemeral-storage": "1100Mi"}, "limits": {"memory": "1Gi"}}


@contextmanager
def object_store(objects: Release) -> Iterator[None]:
    """Run an S3 server, and create the manual's secrets with the variables that give access to it over HTTP.

    The server also accepts HTTPS. The secret `store-files` holds the certificate of its private CA.
    """
    directory = objects.machine.directory / "store"
    directory.mkdir()
    certificates = directory / "certs" / "store"
    objects.sh(
        f"cd {directory}; raftstorage certs init; raftstorage certs issue store --role peer --host {ADDRESS}"
    )
    https = [f"-s3.port.https={HTTPS_PORT}", f"-s3.cert.file={certificates}/tls.crt"]
    with seaweedfs(directory, ADDRESS, [*https, f"-s3.key.file={certificates}/tls.key"]) as (_, variables):
        literals = shlex.join(f"--from-literal={name}={value}" for name, value in variables.items())
        for name in ("backup-keys", "blob-keys", "blob-reader-keys"):
            objects.sh(f"kubectl create secret generic {name} {literals}")
        objects.sh(f"kubectl create secret generic store-files --from-file={certificates}/ca.crt")
        yield


def use_private_ca(values: Object) -> None:
    """Change the values for an object store as the manual says, so that the pods connect with HTTPS."""
    values |= manual.inline_values("filesSecretName: ")
    values["env"] |= manual.inline_values("SSL_CERT_FILE")["env"]
    values["env"]["AWS_ENDPOINT_URL"] = f"https://{ADDRESS}:{HTTPS_PORT}"


def _run_job(objects: Release, name: str = "backup-now") -> None:
    (command,) = (line for line in manual.block("create job backup-now").splitlines() if name in line)
    objects.sh(command)


def restore(objects: Release, name: str, values: Object) -> object:
    """Install a release with these `restore` values, and return the value that was restored."""
    restored = Release(objects.machine, name)
    restored.install(values={"restore": values}, voters=1)
    restored.job_log(restore_job(restored))
    with restored.root() as root:
        value = root["state"]
    restored.uninstall()
    return value


def restore_job(release: Release) -> str:
    labels = f"app.kubernetes.io/instance={release.name},app.kubernetes.io/component=restore"
    return release.sh(f"kubectl get job -l {labels} -o jsonpath='{{.items[0].metadata.name}}'")


def backup_values(folder: str, **more: object) -> Object:
    """Return the manual's `backup` values for another folder of the bucket."""
    return dict(manual.manifest("# the retention policy")["backup"]) | {"to": f"s3://backups/{folder}"} | more


def wait_for_backup(release: Release) -> None:
    """Wait until the release's backup has the latest transaction of every database."""

    def is_saved() -> bool:
        databases = Catalog(release.service(), client_access(release.fetch_tls())).list().databases
        return all(any(copy.tid == each.last_tid for copy in each.subscribers) for each in databases)

    eventually(is_saved, f"the backup of {release.name}")


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S.%f")


def check_restore(objects: Release) -> None:
    """A release is deleted with its volumes, and restored by values alone from an encrypted backup."""
    release = Release(objects.machine, "lost")
    values = manual.manifest("quotas: {")
    backup = backup_values("lost", follow=True, encryptionSecretName="encryption")

    def write(state: str, *names: str) -> None:
        for name in names:
            with release.root(storage=name) as root:
                root["state"] = state

    def read(*names: str) -> list[str]:
        states = []
        for name in names:
            with release.root(storage=name) as root:
                states.append(root["state"])
        return states

    release.install(values=values | {"backup": backup})
    release.raftstorage("database create unlisted")
    write("good", "shop", "blog", "unlisted")
    good = now()
    write("bad", "shop", "blog", "unlisted")
    wait_for_backup(release)
    release.delete_with_volumes()

    # The Job cannot start until its key exists, which holds the release in the state before the restore.
    source = manual.manifest("restore:")["restore"] | {"from": backup["to"], "at": good}
    values |= {
        "restore": source | {"encryptionSecretName": "late"},
        "backup": backup | {"to": "s3://backups/found"},
    }
    release.install("--wait", values=values | {"databases": ["shop", "blog", "wiki"]})
    status = release.status()
    assert "unavailable" in status and "restore" in status
    assert release.metric(release.leader(), "raftstorage_node_awaits_restore") == 1
    for name in ("1", "shop"):
        with pytest.raises(ClientDisconnected, match="until it has been restored"):
            release.open(storage=name, wait_timeout=5)
    release.sh(manual.span("secret generic encryption").replace("generic encryption", "generic late"))
    job = restore_job(release)
    assert release.job_result(job) == "Complete"
    logs = f"kubectl logs job/{job} -c restore"
    assert "restored" in release.sh(logs)
    assert read("shop", "blog", "unlisted") == ["good"] * 3
    write("later", "shop", "blog", "wiki")

    release.sh(f"kubectl delete job {job} --cascade=foreground")  # a GitOps tool would create it again
    release.upgrade()
    assert release.job_result(job) == "Complete" and "already been restored" in release.sh(logs)
    assert read("shop", "blog", "wiki") == ["later"] * 3

    later = now()
    write("mistake", "shop", "blog")
    wait_for_backup(release)
    in_place = manual.span("--in-place", TIME=f"'{later}'").replace("backups/objects", "backups/found")
    release.toolbox(f"{in_place} --yes")
    assert read("shop", "blog") == ["later", "mistake"]
    assert "healthy" in release.raftstorage("status")
    release.uninstall()


def check_backup(objects: Release) -> None:
    """Make an encrypted backup in S3 with a private CA, test it, restore a point in time, pack and verify."""
    with objects.root() as root:
        root["state"] = "good"
    good = now()
    with objects.root() as root:
        root["state"] = "bad"
    values = {"backup": backup_values("objects", resources=JOB_RESOURCES)}
    use_private_ca(values["backup"])
    values["backup"] |= manual.inline_values("encryptionSecretName: ")
    values["pack"] = {"days": 7, "schedule": "@yearly"}
    objects.upgrade("--set backup.schedule=@yearly --set backup.trial.size=1Gi", values=values)
    _run_job(objects)
    assert "complete up to" in objects.job_log("backup-now")
    _run_job(objects, "try-now")
    source = manual.manifest("restore:")["restore"] | {"at": good, "resources": JOB_RESOURCES}
    use_private_ca(source)
    assert restore(objects, "restored", source) == "good"
    assert "restored in" in objects.job_log("try-now")
    assert "s3://backups/objects" in objects.raftstorage("status")
    objects.sh("kubectl create job pack-now --from=cronjob/objects-raftstorage-pack")
    assert "skipped" not in objects.job_log("pack-now")
    objects.sh("kubectl create job verify-now --from=cronjob/objects-raftstorage-verify")
    objects.job_log("verify-now")

    # The pod cannot start without its secret, so only the deadline ends the Job.
    objects.upgrade("--set backup.filesSecretName=missing --set backup.activeDeadlineSeconds=2")
    _run_job(objects)
    assert objects.job_result("backup-now") == "DeadlineExceeded"
    objects.sh("kubectl delete job backup-now")
    objects.raftstorage("unsubscribe s3://backups/objects")
    objects.upgrade(f"{manual.span('backup.to=,backup.expected')} --set pack.days=0")


def check_backup_volume(objects: Release) -> None:
    """Back up continuously to a volume, and restore from it. A run fails once the backup has disappeared."""
    release = Release(objects.machine, "saved")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"metadata": {"name": "backups"}, "spec": spec}
    release.api.call("POST", f"{NAMESPACE}/persistentvolumeclaims", claim)
    backup = yaml.safe_load(f"{manual.span('to: /backup')}\n{manual.span('volume: {')}")
    backup["schedule"] = "@yearly"
    release.install(voters=1)
    with release.root() as root:
        root["state"] = "followed"
    release.upgrade(f"--set {manual.span('backup.follow=')}", values={"backup": backup})
    log = "kubectl logs deploy/saved-raftstorage-backup || true"
    eventually(lambda: "complete up to" in release.sh(log), "the continuous backup")
    release.upgrade("--set backup.follow=false")

    assert restore(release, "copy", {"from": backup["to"], "volume": backup["volume"]}) == "followed"

    run_backup = "kubectl create job saved-now --from=cronjob/saved-raftstorage-backup"
    volume = release.api.call("GET", f"{NAMESPACE}/persistentvolumeclaims/backups")["spec"]["volumeName"]
    release.sh(f"rm -r {release.machine.directory / volume}/*")
    release.sh(run_backup)
    failed = "kubectl get pods -l job-name=saved-now --field-selector status.phase=Failed -o name"
    pods = eventually(lambda: release.sh(failed).split(), "a failed backup")
    assert "raftstorage unsubscribe" in release.sh(f"kubectl logs {pods[0]}; kubectl delete job saved-now")
    release.upgrade(f"--set {manual.span('backup.requireExisting')}")
    release.sh(run_backup)
    assert "complete up to" in release.job_log("saved-now")
    release.uninstall()


def follow_options(primary: Release) -> str:
    """Copy the primary's Secret as the manual does, and return Helm's options for a secondary site."""
    copy = manual.block("generic primary-tls").replace("primary", f"primary-{primary.name}")
    primary.sh(f"cd {primary.copy_secrets().parent}; {copy}")
    site = manual.span("--set follow.site", "disaster-recovery.md").replace("HOST:PORT", primary.service())
    secret = manual.span("follow.tlsSecretName=").replace("primary", f"primary-{primary.name}")
    return f"{site} --set {secret}"


def check_second_site(objects: Release) -> None:
    """A secondary site with its own CA passes `helm test`, and takes over while an application commits."""
    primary, secondary = Release(objects.machine, "east"), Release(objects.machine, "west")
    primary.install(voters=1)
    secondary.install(follow_options(primary), voters=1)
    with pytest.raises(AccessDenied):
        secondary.open(tls=primary.fetch_tls())
    with primary.writer(other_site=secondary.service(), other_site_tls=secondary.fetch_tls()) as writer:
        eventually(lambda: "secondary" in secondary.raftstorage("status"), "replication")
        assert "nothing was committed" in secondary.test()
        secondary.sh(manual.block("deploy/RELEASE", "disaster-recovery.md", RELEASE="west"))
        count = len(writer.acknowledged)
        eventually(lambda: len(writer.acknowledged) > count + 1, "commits on the promoted site")
    assert "committed and read back" in secondary.test()
    for release in (secondary, primary):
        release.uninstall()


def recover(release: Release) -> None:
    """Stop all pods, and make the volume of pod 0 a new cluster."""
    stop = manual.block("--replicas=0", "quorum-loss.md").splitlines()[0]  # there are no read replicas
    release.sh(stop.replace("objects", release.name))
    eventually(lambda: not release.pods(), "all pods to terminate")
    pod = yaml.safe_load(manual.block("name: recover", "quorum-loss.md").replace("objects", release.name))
    pod["metadata"]["name"] += f"-{release.name}"
    assert "done" in release.run_pod(pod)


def check_quorum_loss(objects: Release) -> None:
    """Recover the cluster from the volume of pod 0 with the manual's steps."""
    page = "quorum-loss.md"
    recover(objects)
    objects.sh(manual.block("kubectl delete pvc", page) + manual.block("kubectl wait", page))
    objects.wait_ready()
    assert objects.roles() == ["voter"] * 3
    with objects.root() as root:
        assert root["greeting"] == "hello"
