"""Restores a running Plone site in place. Too slow for CI, and needs an environment that has Plone installed.

    PLONE/bin/python tests/campaigns/plone/restore.py --python .venv/bin/python

Plone runs in this process, and is called through WSGI. The node and the commands run in `--python`, which needs no
Plone. The site is backed up, damaged and packed, and then restored while a visitor reads and an editor writes.
"""

from __future__ import annotations

import argparse
import base64
import io
import json
import os
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raftstorage.ops.local import LocalCluster

ZOPE_CONF = """
instancehome {home}
%import raftstorage.client
<zodb_db main>
  mount-point /
  <raftstorage>
    server {nodes}
    storage site
    blob-dir {home}/blobs
    consistency latest
  </raftstorage>
</zodb_db>
"""
SITE_ZCML = """
<configure xmlns="http://namespaces.zope.org/zope" xmlns:five="http://namespaces.zope.org/five">
  <include package="Products.Five"/>
  <five:loadProducts file="meta.zcml"/>
  <five:loadProducts/>
  <five:loadProductsOverrides/>
  <securityPolicy component="AccessControl.security.SecurityPolicy"/>
</configure>
"""
PROFILES = "plone.app.contenttypes", "plone.app.layout", "plonetheme.barceloneta", "plone.restapi"


def start_plone(home, nodes):
    import transaction
    import Zope2
    from Zope2.Startup.run import make_wsgi_app

    for name in ("var", "etc"):
        (home / name).mkdir()
    (home / "zope.conf").write_text(ZOPE_CONF.format(home=home, nodes=nodes))
    (home / "etc/site.zcml").write_text(SITE_ZCML)
    make_wsgi_app({}, str(home / "zope.conf"))
    root = Zope2.app()  # before `Testing` is imported, which would replace the storage

    from AccessControl.SecurityManagement import newSecurityManager
    from Products.CMFPlone.factory import addPloneSite
    from Testing.makerequest import makerequest
    from zope.globalrequest import setRequest

    app = makerequest(root)
    setRequest(app.REQUEST)
    app.acl_users.userFolderAddUser("admin", "admin", ["Manager"], [])
    newSecurityManager(None, app.acl_users.getUser("admin").__of__(app.acl_users))
    addPloneSite(app, "site", extension_ids=[f"{each}:default" for each in PROFILES])
    transaction.commit()
    root._p_jar.close()


def request(method, url, body=None, accept="application/json"):
    from ZPublisher.WSGIPublisher import publish_module

    path, _, query = url.partition("?")
    data, statuses = b"" if body is None else json.dumps(body).encode(), []
    environ = {
        "REQUEST_METHOD": method,
        "PATH_INFO": f"/site{path}",
        "QUERY_STRING": query,
        "SERVER_NAME": "localhost",
        "SERVER_PORT": "80",
        "SERVER_PROTOCOL": "HTTP/1.1",
        "CONTENT_TYPE": "application/json",
        "CONTENT_LENGTH": str(len(data)),
        "HTTP_ACCEPT": accept,
        "HTTP_AUTHORIZATION": "Basic " + base64.b64encode(b"admin:admin").decode(),
        "wsgi.url_scheme": "http",
        "wsgi.input": io.BytesIO(data),
    }
    page = b"".join(publish_module(environ, lambda status, headers: statuses.append(status)))
    assert statuses[-1].startswith("2"), (method, url, statuses, page[-1000:])
    return page


def random_image():
    from PIL import Image

    file = io.BytesIO()
    Image.frombytes("RGB", (320, 320), os.urandom(3 * 320 * 320)).save(file, "PNG")
    data = base64.b64encode(file.getvalue()).decode()
    return {"data": data, "encoding": "base64", "filename": "noise.png", "content-type": "image/png"}


def add_folder(name):
    request("POST", "", {"@type": "Folder", "id": name, "title": name})
    for number in range(3):
        request("POST", f"/{name}", {"@type": "Document", "id": f"page{number}", "title": f"original {number}"})
        request("POST", f"/{name}", {"@type": "Image", "id": f"image{number}", "image": random_image()})


def read_site():
    """Return the catalog's title, the object's title and the image of each item, and the hits of a text search."""

    def search(query):
        items = json.loads(request("GET", f"/@search?b_size=1000&{query}"))["items"]
        return {each["@id"].removeprefix("http://localhost/site"): each for each in items}

    content = {}
    for path, item in search("").items():
        image = request("GET", f"{path}/@@download/image", accept="*/*") if item["@type"] == "Image" else b""
        content[path] = item["title"], json.loads(request("GET", path))["title"], image
    return content, sorted(search("SearchableText=original"))


def repeat_until(stop, work):
    count = 0
    while not stop.is_set():
        work(count)
        count += 1
    return count


def main(python):
    class Cluster(LocalCluster):
        def python(self, i):
            return python

    def run(*arguments):
        return json.loads(subprocess.check_output([python, "-m", "raftstorage", *arguments, "--json"]))

    def visit(number):
        assert b"original 1" in request("GET", "/news/page1", accept="text/html")

    def edit(number):
        request("PATCH", "/news/page2", {"description": f"edit {number}"})

    with tempfile.TemporaryDirectory() as home, Cluster(1) as cluster, ThreadPoolExecutor() as threads:
        nodes, backup, stop = cluster.addresses, f"{home}/backup", threading.Event()
        run("database", "create", "site", "--cluster", nodes)
        start_plone(Path(home), nodes)
        for name in ("news", "archive"):
            add_folder(name)
        visit(0)
        expected = read_site()
        point = run("log", f"{nodes}/site", "-n", "1")["tid"]

        request("DELETE", "/archive")
        request("PATCH", "/news/page0", {"title": "defaced"})
        request("PATCH", "/news/image0", {"image": random_image()})
        add_folder("spam")
        assert read_site() != expected
        run("backup", backup, "--cluster", nodes, "--all")
        run("pack", "--days=0", f"{nodes}/site")
        saved = run("log", f"{nodes}/site", "-n", "1")["tid"]

        users = [threads.submit(repeat_until, stop, work) for work in (visit, edit)]
        try:
            result = run("restore", backup, "--at", point, "--cluster", f"{nodes}/site", "--in-place", "--yes")
        finally:
            stop.set()
        pages, edits = (each.result() for each in users)
        assert pages and edits and read_site() == expected
        log = subprocess.check_output(
            [python, "-m", "raftstorage", "log", f"{nodes}/site", "--since", saved, "-n0"]
        )
        copied = run("backup", backup, "--cluster", nodes, "--all")["databases"]["site"]["transactions"]
        assert copied == len(log.splitlines()) - 1
        restored = result["databases"]["site"]
        print(f"restored {restored['objects']} objects, {restored['blobs']} of them blobs")
        print(f"meanwhile, {pages} pages and {edits} edits succeeded; writers waited {result['held_seconds']} s")
        print(f"all {len(expected[0])} items are as before; the next backup copied {copied} transactions")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", required=True, help="The Python that runs the node and the commands.")
    main(parser.parse_args().python)
