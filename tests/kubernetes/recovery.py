"""Checks of backups, restores, a secondary site and recovery from quorum loss."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

import yaml

from tests.kubernetes import manual
from tests.kubernetes.api import Object
from tests.kubernetes.machine import ADDRESS, eventually
from tests.kubernetes.release import NAMESPACE, Release
from tests.unit.ops.backups.real_stores import seaweedfs

HTTPS_PORT = 8443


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
    values |= yaml.safe_load(manual.span("filesSecretName: "))
    values["env"] |= yaml.safe_load(manual.span("SSL_CERT_FILE"))["env"]
    values["env"]["AWS_ENDPOINT_URL"] = f"https://{ADDRESS}:{HTTPS_PORT}"


def _run_job(objects: Release, name: str = "backup-now") -> None:
    (command,) = (line for line in manual.block("create job backup-now").splitlines() if name in line)
    objects.sh(command)


def restore(objects: Release, name: str, pod: Object, **options: str) -> object:
    """Restore into a new release, after `helm test`, and return the value that was restored."""
    restored = Release(objects.machine, name)
    restored.install(voters=1)
    assert "the database is still empty" in restored.test()
    pod["metadata"]["name"] += f"-{name}"
    restored.run_pod(pod)
    with restored.root(**options) as root:
        value = root["state"]
    restored.uninstall()
    return value


def check_backup(objects: Release) -> None:
    """Make an encrypted backup in S3 with a private CA, test it, restore a point in time, and run a pack."""
    with objects.root() as root:
        root["state"] = "good"
    good = datetime.now(UTC).strftime("%Y-%m-%d %H:%M:%S.%f")
    with objects.root() as root:
        root["state"] = "bad"
    values = manual.manifest("secretName: backup-keys")
    use_private_ca(values["backup"])
    objects.sh(f"{manual.span('backup keygen')}; {manual.span('secret generic encryption')}")
    values["backup"] |= yaml.safe_load(manual.span("encryptionSecretName: "))
    values["pack"] = {"days": 7, "schedule": "@yearly"}
    objects.upgrade("--set backup.schedule=@yearly --set backup.trial.size=1Gi", values=values)
    _run_job(objects)
    assert "complete up to" in objects.job_log("backup-now")
    _run_job(objects, "try-now")
    pod = yaml.safe_load(manual.block("name: restore", RELEASE="restored").replace("2026-12-21 10:41", good))
    (container,) = pod["spec"]["containers"]
    container["command"] += manual.span("--key-file, ").split(", ")  # a plain backup is refused with a key
    container["volumeMounts"].append(yaml.safe_load(manual.span("mountPath: /encryption")))
    pod["spec"]["volumes"].append(yaml.safe_load(manual.span("{name: key, secret")))
    assert restore(objects, "restored", pod) == "good"
    assert "restored in" in objects.job_log("try-now")
    assert "s3://backups/objects" in objects.raftstorage("status")
    objects.sh("kubectl create job pack-now --from=cronjob/objects-raftstorage-pack")
    assert "skipped" not in objects.job_log("pack-now")

    # The pod cannot start without its secret, so only the deadline ends the Job.
    objects.upgrade("--set backup.filesSecretName=missing --set backup.activeDeadlineSeconds=2")
    _run_job(objects)
    assert objects.job_result("backup-now") == "DeadlineExceeded"
    objects.sh("kubectl delete job backup-now")
    objects.raftstorage("unsubscribe s3://backups/objects")
    objects.upgrade("--set backup.to= --set pack.days=0")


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

    pod = manual.manifest("name: restore", RELEASE="copy")
    (container,) = pod["spec"]["containers"]
    del container["env"], container["envFrom"]
    container["command"][2] = manual.span("backup:/backup").partition("?")[0]
    container["volumeMounts"].append(yaml.safe_load(manual.span("mountPath: /backup")))
    pod["spec"]["volumes"].append(yaml.safe_load(manual.span("{name: backup, persistent")))
    assert restore(release, "copy", pod) == "followed"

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


def check_second_site(objects: Release) -> None:
    """A secondary site passes `helm test`, and takes over from its primary while an application commits."""
    primary, secondary = Release(objects.machine, "east"), Release(objects.machine, "west")
    primary.install(voters=1)
    with primary.writer(other_site=secondary.service()) as writer:
        follow = manual.span("--set follow.site", "disaster-recovery.md")
        secondary.install(follow.replace("HOST:PORT", primary.service()), voters=1)
        eventually(lambda: "secondary" in secondary.raftstorage("status"), "replication")
        assert "nothing was committed" in secondary.test()
        secondary.sh(manual.block("kubectl exec deploy", "disaster-recovery.md", RELEASE="west"))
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
