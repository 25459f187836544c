"""The check of the manual's procedure for replacing a release, under the same name and under a new name."""

from __future__ import annotations

import json
import secrets
from contextlib import closing

import boto3
from botocore.config import Config

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.plone import (
    STORE_KEYS,
    Site,
    encode_file,
    install_site,
    store_endpoint,
    wait_for_service,
)
from tests.campaigns.kubernetes.recovery import now, wait_for_backup
from tests.campaigns.kubernetes.release import Release, report

NAMESPACE = "hosting"
BUCKET = f"backups/{NAMESPACE}"
FILE_BYTES = 200_000
VOLUMES = "kubectl get pvc -l app.kubernetes.io/instance=objects -o jsonpath='{.items[*].spec.volumeName}'"


def add_content(site: Site, prefix: str) -> dict[str, str]:
    """Create pages and files, and return their contents by id."""
    contents = {}
    for number in range(3):
        page, file = f"{prefix}-page-{number}", f"{prefix}-file-{number}"
        contents |= {page: f"<p>{secrets.token_hex(20)}</p>", file: secrets.token_hex(FILE_BYTES // 2)}
        site.call("/content", {"@type": "Document", "id": page, "title": page, "text": contents[page]})
        site.call("/content", {"@type": "File", "id": file, "file": encode_file(contents[file])})
    return contents


def read_content(site: Site) -> dict[str, str]:
    """Return the contents of all pages and files that Plone's catalog lists."""
    contents = {}
    for item in site.call("/content?b_size=100")["items"]:
        name = item["@id"].rpartition("/")[2]
        is_file = item["@type"] == "File"
        path = f"/content/{name}"
        contents[name] = site.fetch(f"{path}/@@download/file") if is_file else site.call(path)["text"]["data"]
    return contents


def damage(site: Site, prefix: str) -> None:
    """Delete, overwrite and add content."""
    for kind, change in (("page", {"text": "<p>damaged</p>"}), ("file", {"file": encode_file("damaged")})):
        site.call(f"/content/{prefix}-{kind}-0", method="DELETE")
        site.call(f"/content/{prefix}-{kind}-1", change, method="PATCH")
    site.call("/content", {"@type": "Document", "id": f"{prefix}-spam", "title": "spam", "text": "<p>spam</p>"})


def prepare(release: Release, values: dict[str, object]) -> None:
    """Type step 1."""
    (release.directory / "restore.yaml").write_text(json.dumps(values))
    release.sh(manual.block("kubectl scale deployment/plone") + manual.block("helm get values"))


def finish(release: Release) -> None:
    """Type step 3, and wait until the new backup works."""
    release.sh(manual.block("until kubectl wait --for", RELEASE=release.name))
    wait_for_service(release)
    wait_for_backup(release)
    eventually(lambda: release.status().startswith("healthy"), "a healthy status")


def install_on_old_volumes(release: Release) -> None:
    """Skip the deletion of the claims. The restore must be reported as refused, and the backup must not start."""
    release.sh(manual.block("kubectl patch pv ").splitlines()[-1].removesuffix(" --wait"))
    release.wait_ready()
    eventually(lambda: "the restore was refused" in release.status(), "status to report the refusal")
    report(release.status())
    assert release.status().startswith("degraded")
    for component in ("restore", "backup"):
        logs = f"kubectl logs -l app.kubernetes.io/component={component} -c {component} || true"
        eventually(lambda logs=logs: "refused" in release.sh(logs), f"the log of the {component}")


def check_replacement(objects: Release) -> None:
    """Plone has exactly the earlier pages and files after each way of replacing its release."""
    release, site = install_site(objects, NAMESPACE)
    endpoint, expected = store_endpoint(objects), {}
    site.call("", {"@type": "Folder", "id": "content", "title": "content"})

    def cause_incident(prefix: str, source: str, target: str) -> dict[str, object]:
        """Add content and damage it. Return the values that restore the state between the two."""
        expected.update(add_content(site, prefix))
        values = manual.manifest("restore:", BUCKET=BUCKET)
        values["restore"] |= {"from": f"s3://{BUCKET}/{source}", "at": now()}
        values["restore"]["env"]["AWS_ENDPOINT_URL"] = endpoint
        values["backup"]["to"] = f"s3://{BUCKET}/{target}"
        damage(site, prefix)
        assert read_content(site) != expected
        wait_for_backup(release)
        return values

    def refuse(values: dict[str, object], target: str) -> None:
        prepare(release, values)
        install_on_old_volumes(release)
        assert not list_store(objects, f"{NAMESPACE}/{target}/")

    values = cause_incident("first", "objects", "objects-2")
    assert list_store(objects, f"{NAMESPACE}/objects/")
    refuse(values, "objects-2")
    old_volumes = release.sh(VOLUMES)
    release.sh(f"""kubectl patch pv {old_volumes} -p '{{"spec":{{"persistentVolumeReclaimPolicy":"Delete"}}}}'""")
    prepare(release, values)
    release.sh(manual.block("kubectl patch pv "))
    finish(release)
    assert read_content(site) == expected
    states = "{range .items[*]}{.status.phase},{.spec.persistentVolumeReclaimPolicy} {end}"
    assert release.sh(f"kubectl get pv {old_volumes} -o jsonpath='{states}'").split() == ["Released,Retain"] * 3
    report(f"same name: {len(expected)} pages and files are as before the damage")

    values = cause_incident("second", "objects-2", "objects-3")
    refuse(values, "objects-3")  # these volumes have the result of another restore
    old_volumes = release.sh(VOLUMES)
    prepare(release, values)
    release.sh(manual.block("helm install restored", NAMESPACE=NAMESPACE))
    restored = Release(objects.machine, "restored", NAMESPACE)
    finish(restored)
    assert read_content(site) == expected
    assert release.sh(VOLUMES) == old_volumes
    report(f"new name: {len(expected)} pages and files are as before the damage")
    add_content(site, "third")
    release.sh("kubectl delete -f helm/examples/plone/plone.yaml")
    restored.uninstall()


def list_store(objects: Release, prefix: str) -> list[object]:
    """Return the objects in the bucket whose keys start with `prefix`."""
    key, secret = STORE_KEYS.values()
    session = boto3.Session(key, secret, region_name="us-east-1")
    client = session.client("s3", endpoint_url=store_endpoint(objects), config=Config(proxies={}))
    with closing(client):
        return list(client.list_objects_v2(Bucket="backups", Prefix=prefix).get("Contents", []))
