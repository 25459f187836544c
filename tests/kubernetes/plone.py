"""The check of the manual's Plone example: editors save pages while the cluster is disturbed."""

from __future__ import annotations

import base64
import itertools
import json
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

SITE = f"http://plone.default.svc.{DOMAIN}:8080/Plone"
PASSWORD = secrets.token_hex(16)
EDITORS = 3
#: Each editor pauses this long between two pages, which leaves CPU time for Kubernetes.
PAUSE_SECONDS = 2.0


def call(path: str, body: Object | None = None) -> Object:
    """Read from Plone's REST API, or post `body` to it. Raises HTTPError if the request fails."""
    login = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
    headers = {"Accept": "application/json", "Content-Type": "application/json", "Authorization": f"Basic {login}"}
    content = json.dumps(body).encode() if body else None
    return dict(json.loads(fetch(urllib.request.Request(SITE + path, content, headers))))  # noqa: S310


@contextmanager
def edit_pages(folder: str) -> Iterator[None]:
    """Keep adding pages to a new folder. No request may fail, and every page must exist at the end."""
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


def check_plone(objects: Release) -> None:
    """No request fails and no page is lost during a drill, a rolling upgrade and the scaling of replicas."""
    release = Release(objects.machine, "hosted")
    # The drill's own limit for waits is not under test here: Plone competes with the nodes for two cores.
    release.install("--set 'databases={shop}' --set drill.enabled=true --set drill.maxGap=60s")
    registry = manual.PLACEHOLDERS["REGISTRY"]
    release.sh(f"sed -i 's|REGISTRY|{registry}|; s|objects-|hosted-|' helm/examples/plone/*.yaml")
    release.sh(manual.block("plone-admin", PASSWORD=PASSWORD))
    eventually(
        lambda: release.sh("iptables-save -t nat | grep -c 'default/plone:http ->' || true") != "0\n",
        "the service",
    )
    content = {"data": base64.b64encode(b"a blob").decode(), "encoding": "base64", "filename": "file.txt"}
    call("", {"@type": "File", "id": "file", "file": content})

    with edit_pages("drill"):
        assert release.run_drill_once("--kills=3").count("killed (SIGKILL)") >= 3
        release.wait_ready()
    with edit_pages("upgrade"):
        release.sh(
            f"ctr --address {SOCKET} --namespace k8s.io images tag {IMAGE} {IMAGE.rpartition(':')[0]}:newer"
        )
        release.upgrade("--set image.tag=newer")
        release.wait_ready()
    with edit_pages("replicas"):
        for count in (2, 0):
            release.upgrade(f"--set readReplicas.count={count}")
            release.wait_ready(3 + count)
    assert call("/file")["file"]["size"] == len(b"a blob")
    restarts = "kubectl get pods -l app=plone -o jsonpath='{.items[*].status.containerStatuses[0].restartCount}'"
    assert release.sh(restarts) == "0 0"
    release.sh("kubectl delete -f helm/examples/plone/plone.yaml")
    release.uninstall()
