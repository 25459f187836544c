"""Three Zope sites, one with a mounted second database, share a cluster whose leaders are killed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.ops.local import LocalCluster

from tests.e2e.frameworks.zope_editors import Editors, add_page, shown
from tests.support.zope_site import Zope

SITES = ("shop", "blog", "portal")
#: One request that changes the site's database and the mounted database, and reports both values.
COUNTER = """\
<p tal:define="folders python: (context, context.catalog); number python: str(int(context.title) + 1)"
   tal:content="python: [each.manage_changeProperties(title=number) for each in folders] and number" />
"""


@pytest.mark.thorough
def test_three_sites_and_a_mount_survive_leader_kills(
    cluster: LocalCluster, disk_directory: Path, open_storage: Callable[..., Any]
) -> None:
    Catalog(cluster.addresses, False, 60).create([*SITES, "catalog"])
    with ExitStack() as stack:
        zopes = {}
        for name in SITES:
            mounted = f"{cluster.addresses}/catalog" if name == "portal" else ""
            zope = zopes[name] = Zope(disk_directory / name, f"{cluster.addresses}/{name}", mounted)
            stack.callback(zope.kill)
            zope.start()
            zope.manager.post("manage_addProduct/OFSP/manage_addFolder", {"id": "pages"})
            add_page(zope.manager, "pages", "name", name)
        portal = zopes["portal"].manager
        portal.post("manage_addProduct/ZODBMountPoint/manage_addMounts", {"paths:list": ["/catalog"]})
        portal.post("manage_changeProperties", {"title": "0"})
        portal.post("manage_addProduct/PageTemplates/manage_addPageTemplate", {"id": "count"})
        portal.post("count/pt_editAction", {"title": "", "text": COUNTER, "content_type": "text/html"})

        counted = 0
        with ExitStack() as editing:
            editors = [editing.enter_context(Editors([zope], "pages", 1)) for zope in zopes.values()]
            for _ in range(3):
                leader = cluster.leader(60)
                cluster.kill(leader)
                for _ in range(3):
                    counted += 1
                    assert portal.post("count", {}).text.strip() == f"<p>{counted}</p>"
                cluster.start(leader)
                for each in editors:
                    each.more(3)
        for each in editors:
            each.check()
        assert [shown(zope.visitor, "pages/name") for zope in zopes.values()] == list(SITES)
        assert portal.get("catalog/title_or_id").text == str(counted)
        assert [zope.faults() for zope in zopes.values()] == [""] * len(SITES)
    site, catalog = (
        [
            each.tid
            for each in open_storage(f"{cluster.addresses}/{name}").iterator()
            if each.description == b"/count"
        ]
        for name in ("portal", "catalog")
    )
    assert site == catalog
    assert len(site) == counted
