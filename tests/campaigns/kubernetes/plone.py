"""The check of the manual's Plone example: editors save pages while the cluster is disturbed."""

from __future__ import annotations

import base64
import itertools
import json
import re
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPException
from urllib.error import HTTPError

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.images import NAME as IMAGE
from tests.campaigns.kubernetes.machine import DOMAIN, SECONDS, eventually
from tests.campaigns.kubernetes.release import Release, fetch, report

#: The most commands that the manual may need for TLS, an encrypted backup, packs and one site.
MAX_COMMANDS = 14
PASSWORD = "dummy-password"  # noqa: S105
#: The dummy credentials of the S3 server, by the manual's placeholders.
STORE_KEYS = {"KEY_ID": "key", "SECRET_KEY": "secret"}
EDITORS = 3
#: Each editor pauses this long between two pages, which leaves CPU time for Kubernetes.
PAUSE_SECONDS = 2.0


class Site:
    """The Plone site at a URL. A request fails after `timeout` seconds of silence."""

    def __init__(self, url: str, timeout: float = SECONDS) -> None:
        self._url, self._timeout = url, timeout

    def call(self, path: str, body: Object | None = None, method: str | None = None) -> Object:
        """Read from Plone's REST API, or send `body` to it. Raises HTTPError if the request fails."""
        return dict(json.loads(self.fetch(path, body, method) or "{}"))

    def fetch(self, path: str, body: Object | None = None, method: str | None = None) -> str:
        login = base64.b64encode(f"admin:{PASSWORD}".encode()).decode()
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        headers["Authorization"] = f"Basic {login}"
        content = json.dumps(body).encode() if body else None
        request = urllib.request.Request(self._url + path, content, headers, method=method)  # noqa: S310
        return fetch(request, self._timeout)


def service_url(namespace: str) -> str:
    return f"http://plone.{namespace}.svc.{DOMAIN}:8080"


def encode_file(text: str) -> Object:
    return {"data": base64.b64encode(text.encode()).decode(), "encoding": "base64", "filename": "file.bin"}


def store_endpoint(objects: Release) -> str:
    """Return the URL of the S3 server."""
    return objects.sh("kubectl get secret backup-keys -o jsonpath='{.data.AWS_ENDPOINT_URL}' | base64 -d")


def prepare_site(objects: Release, release: Release, **more_values: object) -> list[str]:
    """Type the section "Run Plone" up to its secrets, in a new namespace, and return the commands.

    The backup goes to a folder with the namespace's name.
    """
    release.prepare_namespace()
    values = manual.manifest("pack: {days", BUCKET=f"backups/{release.namespace}") | more_values
    values["backup"]["env"]["AWS_ENDPOINT_URL"] = store_endpoint(objects)
    (release.directory / "values.yaml").write_text(json.dumps(values))
    # The images were built with these commands before the cluster started.
    builds = manual.block("helm test objects").splitlines()[:1]
    *plone_builds, set_image = manual.block("-t REGISTRY/plone-site").splitlines()
    commands = [set_image, manual.span("backup keygen"), secret_commands(release)]
    release.sh("\n".join(commands))
    return builds + plone_builds + commands


def secret_commands(release: Release) -> str:
    return manual.block("secret generic backup-keys", NAMESPACE=release.namespace, **STORE_KEYS).strip()


def install_site(objects: Release, namespace: str, **more_values: object) -> tuple[Release, Site]:
    """Type the section "Run Plone" for a new site, on one machine."""
    release = Release(objects.machine, "objects", namespace)
    one_machine = {"separateMachines": False, "resources": {"requests": {"cpu": "50m"}}}
    commands = prepare_site(objects, release, **one_machine, **more_values)
    commands.append(manual.block("plone-admin", PASSWORD=PASSWORD).strip())
    count = len(re.split(r"(?<!\\)\n| \| | && ", "\n".join(commands)))
    report(f"{count} commands, counting both sides of a pipe")
    assert count <= MAX_COMMANDS
    release.sh(commands[-1])
    wait_for_service(release)
    return release, Site(f"{service_url(namespace)}/Plone")


def wait_for_service(release: Release) -> None:
    """Wait for Plone's Service, and turn off its sticky sessions: one client must reach both pods."""
    release.sh("""kubectl patch service plone -p '{"spec":{"sessionAffinity":"None"}}'""")
    rules = f"iptables-save -t nat | grep -c '{release.namespace}/plone:http ->' || true"
    eventually(lambda: release.sh(rules) != "0\n", "the service")


@contextmanager
def edit_pages(site: Site, folder: str, editors: int = EDITORS, *, loses_pod: bool = False) -> Iterator[None]:
    """Keep adding pages to a new folder. No request may fail, and every page must exist at the end.

    With `loses_pod`, a request may get no response, because the Service sends requests to a dead pod for a while.
    """
    call = site.call
    call("", {"@type": "Folder", "id": folder, "title": folder})
    seconds: dict[str, float] = {}  # the time that saving each page took
    unanswered: set[str] = set()
    stop, numbers = threading.Event(), itertools.count()

    def edit() -> None:
        is_last = False
        while not is_last:
            is_last = stop.wait(PAUSE_SECONDS)
            name, began = f"page-{next(numbers)}", time.monotonic()
            try:
                call(f"/{folder}", {"@type": "Document", "id": name, "title": name, "text": f"<p>{name}</p>"})
                seconds[name] = time.monotonic() - began
                assert call(f"/{folder}/{name}")["title"] == name  # either pod may respond
            except (OSError, HTTPException) as error:
                if isinstance(error, HTTPError) or not loses_pod:
                    raise
                unanswered.add(name)

    with ThreadPoolExecutor(editors) as threads:
        running = [threads.submit(edit) for _ in range(editors)]
        try:
            yield
        finally:
            stop.set()
        for editor in running:
            editor.result()
    listed = {each["title"] for each in call(f"/{folder}?b_size={next(numbers) + 1}")["items"]}
    assert seconds.keys() <= listed <= seconds.keys() | unanswered
    for name in seconds:
        assert name in call(f"/{folder}/{name}")["text"]["data"]
    slowest = f"slowest save {max(seconds.values()):.1f} s"
    report(f"{folder}: {len(seconds)} pages, {len(unanswered)} unanswered requests, {slowest}")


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
        release.machine.tag_image(IMAGE, "newer")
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
