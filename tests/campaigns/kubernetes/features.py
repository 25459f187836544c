"""Checks of named databases, the blob store and an upgrade. Each check installs its own release."""

from __future__ import annotations

import json
import os
import re
import tempfile

from ZODB.blob import Blob

from tests.campaigns.kubernetes import images, manual
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.recovery import (
    JOB_RESOURCES,
    backup_values,
    follow_options,
    recover,
    restore_job,
    use_private_ca,
    wait_for_backup,
)
from tests.campaigns.kubernetes.release import SMALL, Release

OFFLOADED_BYTES = "raftstorage_tier_bytes"
#: An application with the manual's certificate, which must not open another tenant's database.
TENANT = f"""
import ZODB
from raftstorage.client import AccessDenied, ClientStorage

with ZODB.DB({manual.span("ClientStorage(")}).transaction() as connection:
    connection.root()["visited"] = True
    state = connection.root()["state"]
try:
    {manual.span("ClientStorage(").replace("/shop", "/blog")}
except AccessDenied:
    print(state)
"""


def check_databases(objects: Release) -> None:
    """The hook creates databases and drops none. The test, a drill, backups and a secondary site use them."""
    values = manual.manifest("quotas: {")
    many, standby = Release(objects.machine, "many"), Release(objects.machine, "standby")

    def names(release: Release) -> set[str]:
        return {each["name"] for each in json.loads(release.raftstorage("database list --json"))["databases"]}

    backup = backup_values("many")
    many.install("--set drill.enabled=true --set backup.schedule=@yearly", values=values | {"backup": backup})
    many.upgrade("--set 'databases={shop,wiki}'")
    assert names(many) >= {"shop", "blog", "wiki"}
    for name in ("shop", "blog"):
        with many.root(storage=name) as root:
            root["state"] = name

    def last_tids() -> list[str]:
        databases = json.loads(many.raftstorage("database list --json"))["databases"]
        return [each["last_tid"] for each in databases if each["name"] != "raftstorage-checks"]

    before = last_tids()
    assert "committed and read back" in many.test()
    log = many.run_drill_once("--kills=1")
    assert "the database raftstorage-checks" in log and "killed (SIGKILL)" in log, log
    assert last_tids() == before, "the test or the drill wrote to an application's database"
    for job, expected in (("backup", "complete up to"), ("backup-try", "restored in")):
        many.sh(f"kubectl create job {job} --from=cronjob/many-raftstorage-{job}")
        log = many.job_log(job)
        assert expected in log and "blog" in log, log
    log = many.run_pod(many.application_pod(TENANT.replace("objects", "many"), "many-raftstorage-app-shop-tls"))
    assert "shop" in log.splitlines(), log  # the log also has the client's warning
    default = json.loads(many.raftstorage("status --json"))["nodes"][0]["last_tid"]
    assert not re.search("[1-9a-f]", default), "the default database must still be empty"

    standby.install(follow_options(many), values=values, voters=1)
    eventually(lambda: names(standby) == names(many), "the databases on the secondary site")
    standby.sh(manual.block("deploy/RELEASE", "disaster-recovery.md", RELEASE="standby").strip() + " --all")
    with standby.root(storage="blog") as root:
        assert root["state"] == "blog"
        root["state"] = "promoted"
    for release in (standby, many):
        release.uninstall()


def check_blob_store(objects: Release) -> None:
    """A blob is offloaded and read back. After a recovery, the manual's command adopts the store."""
    tiered = Release(objects.machine, "tiered")
    values = manual.manifest("blobStore:", "blob-store.md")
    values["blobStore"]["resources"] = JOB_RESOURCES
    use_private_ca(values["blobStore"])
    content = os.urandom(1 << 20)

    def empty_directory() -> str:
        return tempfile.mkdtemp(dir=tiered.directory)

    def store_blob(copies: int) -> None:
        """Store the content, and wait until the blob store has this many copies of it."""
        with tiered.root(blob_dir=empty_directory()) as root:
            root["file"] = Blob(content)
        expected = copies * len(content)
        eventually(
            lambda: tiered.metric("tiered-raftstorage-0", OFFLOADED_BYTES) == expected,
            "the offloader to upload the blobs",
        )

    def read_blob() -> bytes:
        with tiered.root(blob_dir=empty_directory()) as root, root["file"].open() as file:
            return bytes(file.read())

    values["backup"] = backup_values("tiered", schedule="@yearly", encryptionSecretName="encryption")
    tiered.install("--set blobStore.after=0s", values=values, voters=1)
    store_blob(copies=1)
    assert read_blob() == content
    tiered.toolbox(manual.span("blobs verify"))
    tiered.sh("kubectl create job tiered-now --from=cronjob/tiered-raftstorage-backup")
    tiered.job_log("tiered-now")
    tiered.toolbox("raftstorage backup verify s3://backups/objects")  # it has the credentials of both stores
    recover(tiered)
    tiered.sh("kubectl scale statefulset tiered-raftstorage --replicas=1")
    tiered.wait_ready(1)
    tiered.toolbox(f"{manual.span('blobs adopt')} --yes")
    assert read_blob() == content
    store_blob(copies=2)
    tiered.uninstall()


def check_reused_values(objects: Release) -> None:
    """A release of the previous version upgrades with its old values, while an application commits."""
    release = Release(objects.machine, "aged")
    chart = images.extract_previous(release.directory / "previous") / "helm" / "raftstorage"
    values = {
        "tls": {"secretName": "aged-tls"},
        "databases": ["shop", "blog"],
        "quotas": {"shop": "10G"},
        "readReplicas": {"count": 1},
        "backup": backup_values("aged", follow=True),
        "pack": {"days": 7, "collect": ["shop"]},
        "drill": {"enabled": True},
    }
    release.issue_certificate()
    install = f"helm install aged {chart} {SMALL} --set image.tag={images.PREVIOUS_TAG} -f -"
    release.sh(install, stdin=json.dumps(values))
    release.wait_ready(4)
    with release.writer(storage="shop") as writer:
        for tag in (images.PREVIOUS_TAG, ""):  # first only the chart, and then the image
            assert "Jobs mount the nodes' private key" in release.upgrade(
                f"--set image.tag={tag}", reuse="--reuse-values"
            )
            release.wait_ready(4)
            assert "committed and read back" in release.test()
    assert not writer.errors
    wait_for_backup(release)
    overdue = "raftstorage_copy_overdue{"
    eventually(lambda: overdue in release.metrics(release.leader()), "the backup to declare its interval")
    release.sh("kubectl create job aged-verify --from=cronjob/aged-raftstorage-verify")
    release.job_log("aged-verify")
    release.uninstall()

    # A release that the previous version has restored, and that still has the values, keeps backing up.
    revived = Release(objects.machine, "revived")
    source = {"from": "s3://backups/aged", "secretName": "backup-keys"}
    values = {"replicaCount": 1, "restore": source, "backup": backup_values("revived", follow=True)}
    revived.issue_certificate()
    install = install.replace("install aged", "install revived --set tls.secretName=revived-tls")
    revived.sh(install, stdin=json.dumps(values))
    assert revived.job_result(restore_job(revived)) == "Complete"
    for options in ("--set image.tag=", "--set backup.to=s3://backups/revived-2"):
        revived.upgrade(options)
        revived.wait_ready(1)
        assert revived.job_result(restore_job(revived)) == "Complete"
        with revived.root(storage="shop") as root:
            root["upgrade"] = options
        wait_for_backup(revived)
        eventually(lambda: revived.status().startswith("healthy"), "a healthy status")
    revived.uninstall()
