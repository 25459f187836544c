"""A Plone site on ZEO, as its owner has it before reading the manual."""

from __future__ import annotations

import json
import shutil

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.machine import SECONDS, eventually
from tests.campaigns.kubernetes.plone import PASSWORD, Site
from tests.campaigns.kubernetes.release import Release, is_ready

SITE_ID = "intranet"
#: The directory of the site's files, below the directory of the operator's commands.
DIRECTORY = "zeo"
IMAGE = f"{manual.PLACEHOLDERS['REGISTRY']}/plone-site:1"
#: This namespace lets a pod mount a directory of its machine.
NAMESPACE = "kube-public"
ZEO_CONF = """
<zeo>
  address 127.0.0.1:8100
</zeo>
<filestorage>
  path /site/Data.fs
  blob-dir /site/blobs
</filestorage>
"""
ZOPE_CONF = """
instancehome /app
clienthome /site
<zodb_db main>
  mount-point /
  <zeoclient>
    server 127.0.0.1:8100
    blob-dir /site/blobcache
  </zeoclient>
</zodb_db>
"""
SERVE = "zconsole run /site/zope.conf /site/create_site.py && exec runwsgi /site/zope.ini"


def start(release: Release) -> None:
    """Start a pod on the operator's machine that creates the site, and then serves it."""
    directory, example = release.directory / DIRECTORY, release.directory / "helm/examples/plone"
    directory.mkdir()
    directory.chmod(0o777)
    (directory / "zeo.conf").write_text(ZEO_CONF)
    (directory / "zope.conf").write_text(ZOPE_CONF)
    shutil.copy(example / "zope.ini", directory)
    create = (example / "create_site.py").read_text().replace('"Plone"', f'"{SITE_ID}"')
    (directory / "create_site.py").write_text(create)
    common = {"image": IMAGE, "volumeMounts": [{"name": "site", "mountPath": "/site"}]}
    zeo = {"name": "zeo", "command": ["runzeo", "-C", "/site/zeo.conf"]}
    plone = {
        "name": "plone",
        "command": ["sh", "-c", SERVE],
        "env": [{"name": "ADMIN_PASSWORD", "value": PASSWORD}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 2},
    }
    spec = {
        "nodeName": release.machine.name,
        "containers": [common | zeo, common | plone],
        "volumes": [{"name": "site", "hostPath": {"path": str(directory)}}],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "zeo-site"}, "spec": spec}
    release.sh(f"kubectl apply -n {NAMESPACE} -f -", stdin=json.dumps(pod))


def connect(release: Release) -> Site:
    """Wait until the site is served."""
    path = f"/api/v1/namespaces/{NAMESPACE}/pods/zeo-site"
    eventually(lambda: is_ready(release.api.call("GET", path)), "the site on ZEO", seconds=3 * SECONDS)
    return Site(f"http://{release.api.call('GET', path)['status']['podIP']}:8080/{SITE_ID}")


def stop(release: Release) -> None:
    release.sh(f"kubectl delete pod -n {NAMESPACE} zeo-site")
