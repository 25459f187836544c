"""Mocks of the published images, assembled from installed packages. The node's image is built as printed."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from tests.campaigns.kubernetes.images import CONTAINERFILE, ROOT
from tests.campaigns.swarm.host import Host
from tests.campaigns.systemd.manual import PLONE
from tests.support.manual import read_blocks

#: The backend's image before and after RaftStorage has been added.
STOCK_BACKEND, BACKEND = "localhost/backend:stock", "localhost/backend:raft"


def build_images(host: Host, plone: Path) -> None:
    (python,) = re.findall(r"ARG PYTHON=(.+)", (ROOT / CONTAINERFILE).read_text())
    recipe = read_blocks(PLONE, "With Cookieplone", "dockerfile")[-1]
    host.sh(f"""
        docker image inspect localhost/debian || docker import ../debian.tar localhost/debian
        docker tag localhost/debian {python}
        docker image inspect localhost/plone-packages ||
            tar -c -C '{plone}' --exclude='*raftstorage*' lib | docker import - localhost/plone-packages
        cp -r '{Path(__file__).parent}/backend' '{ROOT}/helm/examples/plone' .
        cp plone/create_site.py backend && grep -v raftstorage plone/zope.ini >backend/zope.ini
        printf %s {shlex.quote(recipe)} >>backend/Containerfile
        mkdir backend/vendor && cp ../checkout/*.whl ../checkout/docs/examples/use-raftstorage.sh backend/vendor
        docker build -f backend/Containerfile -t {STOCK_BACKEND} --target stock backend
        docker build -f backend/Containerfile -t {BACKEND} backend
    """)
