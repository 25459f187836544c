"""The check of the manual's Plone example: editors save pages while the cluster is disturbed."""

from __future__ import annotations

import base64
import itertools
import json
import re
import secrets
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.kubernetes import manual
from tests.kubernetes.api import Object
from tests.kubernetes.images import NAME as IMAGE
from tests.kubernetes.machine import DOMAIN, SOCKET, eventually
from tests.kubernetes.release import Release, fetch, report

#: The most commands that the manual may need for TLS, an encrypted backup, packs and one site.
MAX_COMMANDS = 14
PASSWORD = secrets.token_hex(16)
#: The dummy credentials of the S3 server, by the manual's placeholders.
STORE_KEYS = {"KEY_ID": "key", "SECRET_KEY": "secret"}
EDITORS = 3
#: Each editor pauses this long between two pages, which leaves CPU time for Kubernetes.
PAUSE_SECONDS = 2.0


class Site:
    """The Plone site in a namespace."""

    def __init__(self, namespace: str) -> None:
        self._url = f"http://plone.{namespace}.svc.{DOMAIN}:8080/Plone"

    def call(self, path: str, body: Object | None = None, method: str | None = None) -> Object:
        """Read from Plone's REST API, or send `body` to it. Raises HTTPError if the request fails."""
        return dict(json.loads(self.fetch(path, body, method) or "{}"))

    def fetch(self, path: str, body: Object | None = None, method: str | None = None) -> str:
        login = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        headers["Authorization"] = f"Basic {login}"
        content = json.dumps(body).encode() if body else None
        return fetch(urllib.request.Request(self._url + path, content, headers, method=method))  # noqa: S310


def encode_file(text: str) -> Object:
    return {"data": base64.b64encode(text.encode()).decode(), "encoding": "base64", "filename": "file.bin"}


def store_endpoint(objects: Release) -> str:
    """Return the URL of the S3 server."""
    return objects.sh("kubectl get secret backup-keys -o jsonpath='{.data.AWS_ENDPOINT_URL}' | base64 -d")


def install_site(objects: Release, namespace: str, **more_values: object) -> tuple[Release, Site]:
    """Type the section "Run Plone" in a new namespace. Its backup goes to a folder of that name."""
    release = Release(objects.machine, "objects", namespace)
    release.prepare_namespace()
    values = manual.manifest("pack: {days", BUCKET=f"backups/{namespace}") | more_values
    values["backup"]["env"]["AWS_ENDPOINT_URL"] = store_endpoint(objects)
    values["resources"] = {"requests": {"cpu": "50m"}}
    (release.directory / "values.yaml").write_text(json.dumps(values))
    commands = manual.block("plone-admin", PASSWORD=PASSWORD, NAMESPACE=namespace, **STORE_KEYS)
    builds = [manual.block("helm test objects").splitlines()[0], manual.block("-t REGISTRY/plone-site").strip()]
    count = len(re.split(r"(?<!\\)\n| \| | && ", "\n".join([*builds, commands.strip()])))
    report(f"{count} commands, counting both sides of a pipe")
    assert count <= MAX_COMMANDS
    release.sh(commands)
    wait_for_service(release)
    return release, Site(namespace)


def wait_for_service(release: Release) -> None:
    rules = f"iptables-save -t nat | grep -c '{release.namespace}/plone:http ->' || true"
    eventually(lambda: release.sh(rules) != "0\n", "the service")


@contextmanager
def edit_pages(site: Site, folder: str) -> Iterator[None]:
    """Keep adding pages to a new folder. No request may fail, and every page must exist at the end."""
    call = site.call
    call("", {"@type": "Folder", "id": folder, "title": folder})
    seconds: dict[str, float] = {}  # the time that saving each page took
    stop, numbers = threading.Event(), itertools.count()

    def edit() -> None:
        is_last = False
        while not is_last:
            is_last = stop.wait(PAUSE_SECONDS)
            name, began = f"page-{next(numbers)}", time.monotonic()
            call(f"/{folder}", {"@type": "Document", "id": name, "title": name, "text": f"<p>{name}</p>"})
            seconds[name] = time.monotonic() - began
            assert call(f"/{folder}/{name}")["title"] == name  # either pod may respond

    with ThreadPoolExecutor(EDITORS) as threads:
        editors = [threads.submit(edit) for _ in range(EDITORS)]
        try:
            yield
        finally:
            stop.set()
        for editor in editors:
            editor.result()
    listed = call(f"/{folder}?b_size={len(seconds) + 1}")["items"]
    assert sorted(each["title"] for each in listed) == sorted(seconds)
    for name in seconds:
        assert name in call(f"/{folder}/{name}")["text"]["data"]
    report(f"{folder}: {len(seconds)} pages, no failed request, slowest save {max(seconds.values()):.1f} s")


def restart_plone(release: Release) -> None:
    """Replace Plone's pods. They must stop when Kubernetes asks them to, and not be killed."""
    pods = " ".join(release.sh("kubectl get pods -l app=plone -o name").split())
    # A finalizer keeps a deleted pod, with its exit code.
    finalizers = f"""kubectl patch {pods} --type=merge -p '{{"metadata":{{"finalizers":[%s]}}}}'"""
    release.sh(finalizers % '"example.com/check"')
    release.sh("kubectl rollout restart deployment/plone; kubectl rollout status deployment/plone")
    codes = f"kubectl get {pods} -o jsonpath='{{.items[*].status.containerStatuses[0].state.terminated.exitCode}}'"
    eventually(lambda: len(release.sh(codes).split()) == 2, "the old pods to stop")
    assert release.sh(codes) == "0 0"
    release.sh(finalizers % "")


def check_plone(objects: Release) -> None:
    """No request fails and no page is lost during a drill, upgrades, the scaling of replicas and a restart."""
    # The drill's own limit for waits is not under test here: Plone competes with the nodes for two cores.
    release, site = install_site(objects, "editing", drill={"enabled": True, "maxGap": "60s"})
    site.call("", {"@type": "File", "id": "file", "file": encode_file("a blob")})

    with edit_pages(site, "drill"):
        assert release.run_drill_once("--kills=3").count("killed (SIGKILL)") >= 3
        release.wait_ready()
    with edit_pages(site, "upgrade"):
        release.sh(
            f"ctr --address {SOCKET} --namespace k8s.io images tag {IMAGE} {IMAGE.rpartition(':')[0]}:newer"
        )
        release.upgrade("--set image.tag=newer")
        release.wait_ready()
    with edit_pages(site, "replicas"):
        for count in (2, 0):
            release.upgrade(f"--set readReplicas.count={count}")
            release.wait_ready(3 + count)
    assert site.call("/file")["file"]["size"] == len(b"a blob")
    restarts = "kubectl get pods -l app=plone -o jsonpath='{.items[*].status.containerStatuses[0].restartCount}'"
    assert release.sh(restarts) == "0 0"
    with edit_pages(site, "restart"):
        restart_plone(release)
    release.sh("kubectl delete -f helm/examples/plone/plone.yaml")
    release.uninstall()
