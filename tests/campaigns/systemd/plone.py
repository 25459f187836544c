"""A real Plone site on ZEO, which an ordinary account runs on the machine `site`."""

from __future__ import annotations

import base64
import urllib.error

from tests.campaigns.plone.site import PASSWORD, fetch, fetch_json
from tests.campaigns.systemd.cache import PLONE_VERSIONS
from tests.campaigns.systemd.lab import SITE, Lab
from tests.campaigns.systemd.machines import require
from tests.campaigns.systemd.manual import MOVING, PLONE
from tests.campaigns.systemd.site import Site

CHECKOUT = "/home/plone/new"
OLD_PORT, NEW_PORT = 8080, 8081
#: What the site's owner has before reading the manual: Plone, a site in `Data.fs`, and two instances that use ZEO.
SET_UP = rf"""
python3 -m venv venv && venv/bin/pip install -q --no-compile -c {CHECKOUT}/{PLONE_VERSIONS} Plone ZEO
printf '<zeo>\naddress 127.0.0.1:8100\n</zeo>\n' > zeo.conf
printf '<filestorage>\npath %s/Data.fs\nblob-dir %s/blobs\n</filestorage>\n' ~ ~ >> zeo.conf
generate() {{
    venv/bin/mkwsgiinstance -d $1 -u admin:{PASSWORD} && rm $1/inituser
    sed -i "s/^host = .*/host = 0.0.0.0/; s/^port = .*/port = $2/" $1/etc/zope.ini
    sed -i "s/filestorage>/zeoclient>/; s#path .*Data.fs#server 127.0.0.1:8100\nblob-dir $HOME/$1/var/zeo#" \
        $1/etc/zope.conf
}}
generate old-instance {OLD_PORT}
generate instance {NEW_PORT}
venv/bin/runzeo -C zeo.conf > zeo.log 2>&1 &
export ADMIN_PASSWORD={PASSWORD}
venv/bin/zconsole run old-instance/etc/zope.conf {CHECKOUT}/helm/examples/plone/create_site.py
while kill $! 2>/dev/null; do sleep 5; done
"""


class PloneSite(Site):
    machines: Lab
    _port = OLD_PORT

    def start_old(self) -> None:
        """Start ZEO and the old instance. The first run installs Plone and creates the site."""
        self.machines.set_up_home(SET_UP)
        self._spawn("zeo", "venv/bin/runzeo -C zeo.conf")
        self._serve("old-instance", OLD_PORT)

    def install_raftstorage(self) -> None:
        """Apply the recipe for pip to the second instance, and install the command for the imports."""
        commands = [
            ". venv/bin/activate\n",
            *self.machines.read_blocks(PLONE, "Add the package to your project"),
            *self.machines.read_blocks(PLONE, "With pip and `mkwsgiinstance`"),
        ]
        checkout = f"/home/plone/{self.machines.release}"
        self.run("".join(commands).replace("CHECKOUT", checkout))
        self.run(self.machines.read_blocks(MOVING, "Prepare")[0].replace("CHECKOUT", checkout))

    def start(self, variables: str) -> None:
        self._serve("instance", NEW_PORT, variables)

    def stop(self) -> None:
        self._terminate("instance")
        self._port = OLD_PORT

    def stop_old(self) -> None:
        self._terminate("old-instance")
        self._terminate("zeo")

    def put(self, name: str, content: bytes | None) -> None:
        if content is None:
            fetch(f"{self._url}/{name}", "DELETE")
        else:
            file = {"data": base64.b64encode(content).decode(), "encoding": "base64", "filename": "file.bin"}
            fetch(self._url, "POST", {"@type": "File", "id": name, "file": file})

    def download_all(self) -> dict[str, bytes]:
        listed = fetch_json(f"{self._url}/@search?portal_type=File&b_size=10000")["items"]
        urls = [each["@id"] for each in listed]
        return {url.rpartition("/")[2]: fetch(f"{url}/@@download/file", accept="*/*") for url in urls}

    @property
    def _url(self) -> str:
        return f"http://{self.machines.hosts.ip[SITE]}:{self._port}/Plone"

    def _spawn(self, name: str, command: str, variables: str = "") -> None:
        """Run a command in the background. It holds a lock until it exits."""
        self.run(f"{variables}{{ flock 9; {command} >> {name}.log 2>&1 & echo $! > {name}.pid; }} 9> {name}.lock")

    def _terminate(self, name: str) -> None:
        # ZEO survives a signal that arrives while it writes to its log, as it does when a client has disconnected.
        kill = f"kill $(cat {name}.pid)"
        self.run(f"{kill}; until flock -w 30 {name}.lock true; do {kill} || true; done")

    def _serve(self, instance: str, port: int, variables: str = "") -> None:
        def is_serving() -> bool:
            try:
                return bool(fetch(self._url))
            except urllib.error.URLError as error:
                log = self.run(f"! flock -n {instance}.lock true || tail -30 {instance}.log")
                require(isinstance(error.reason, ConnectionRefusedError) and not log, f"{error}\n{log}")
                return False

        self._spawn(instance, f"venv/bin/runwsgi -v {instance}/etc/zope.ini", variables)
        self._port = port
        self.machines.wait_for(is_serving, "Plone to start")
