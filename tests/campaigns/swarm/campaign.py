"""The page's procedures, in order. The oracle is a record of the pages and files that were saved."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import yaml

from tests.campaigns.kubernetes import manual
from tests.campaigns.kubernetes.api import Object
from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.plone import PASSWORD, STORE_KEYS, Site
from tests.campaigns.kubernetes.release import report
from tests.campaigns.kubernetes.replacement import add_content, read_content
from tests.campaigns.swarm import growth
from tests.campaigns.swarm.host import NODE_ADDRESSES, Host
from tests.campaigns.swarm.images import STOCK_BACKEND
from tests.campaigns.systemd.local import LocalMachines
from tests.support.polling import wait_for

SETTINGS = Path("/srv/raft/settings.sh")
OLD_STACK = Path(__file__).with_name("site.yml")
#: The page promises that `status --strict` fails this long after the backup has stopped.
MAX_ALERT_SECONDS = 15 * 60


class Campaign:
    """An operator who follows the page, and the site's editor."""

    def __init__(self, host: Host, bucket: str, endpoint: str) -> None:
        self._host, self._bucket, self._endpoint = host, bucket, endpoint
        self._checkout = str(host.cache / "checkout")
        self._stack = yaml.safe_load(OLD_STACK.read_text())
        self._expected: dict[str, str] = {}

    def create_site(self) -> None:
        self._host.sh("install -d -o nobody /srv/project/data")
        self._create_content(self._start_site())

    def prepare(self) -> None:
        self._host.sh(manual.block("cp -r", "one-host.md", CHECKOUT=self._checkout))
        edit_settings(STACK="site", BACKUP=f"{self._bucket}/site-1")
        credentials = manual.block("AWS_REGION", "one-host.md", **STORE_KEYS)
        SETTINGS.with_name("store.env").write_text(f"{credentials}AWS_ENDPOINT_URL={self._endpoint}\n")
        self._set_up_host()
        self._type(manual.block("keygen", "one-host.md"))
        assert self._is_bucket_accepted()
        correct = (path := SETTINGS.with_name("store.env")).read_text()
        path.write_text(correct.replace("SECRET_ACCESS_KEY=", "SECRET_ACCESS_KEY=typo"))
        assert not self._is_bucket_accepted()
        path.write_text(correct)

    def move(self) -> None:
        first = manual.block("--alone", "one-host.md", PASSWORD=PASSWORD)
        self._type(f"{first}\n(declare -p network; declare -f import_site) >shell-state")
        self._check_and_edit(self._find_site())
        report(self._type(". ./shell-state\n" + manual.block("--verify", "one-host.md")))
        with self._block_bucket():  # the site must not wait for the first backup
            self._type(manual.block("docker stop", "one-host.md", PROJECT="project"))
            self._stack = make_new_stack()
            self._check_and_edit(self._start_site())
        self._type(manual.block("until raftstorage", "one-host.md"))
        report(self._type("raftstorage status; raftstorage show --sizes"))

    def recover_page(self) -> None:
        """A deleted file returns from the backup, after a pack has removed it from the history."""
        site, path = self._find_site(), "/content/after-0-file-0"
        site.call(path, method="DELETE")
        self._wait_for_backup()
        self._type("raftstorage pack --days 0")
        preview = manual.block("undelete()", "one-host.md", CHECKOUT=self._checkout).replace("/news/reports", path)
        assert "Nothing was changed" in self._type(preview)
        report(self._type(f"{preview.strip()} --commit"))
        self._check_and_edit(site)

    def go_back(self) -> None:
        self._type(manual.block("mv -T", "one-host.md", PROJECT="project"))
        stopped, self._stack = (yaml.safe_load(OLD_STACK.read_text()) for _ in range(2))
        stopped["services"]["backend"]["deploy"]["replicas"] = 0
        self._deploy(stopped)
        report(self._type(manual.block("export.conf", "one-host.md", PASSWORD=PASSWORD)))
        self._type(manual.span("stack rm", "one-host.md"))
        self._check_and_edit(self._start_site())

    def move_again(self) -> None:
        edit_settings(BACKUP=f"{self._bucket}/site-again", VOLUME="raft-again")
        self.move()

    def grow(self) -> None:
        """The three nodes are processes beside the daemon, with mocks of ssh and systemd."""
        self._host.add_node_addresses()
        (directory := self._host.directory / "admin").mkdir()
        with LocalMachines(directory, has_addresses=True) as machines:
            growth.configure_nodes(machines, SETTINGS.parent, f"{self._bucket}/three-nodes")
            self._type(manual.block("service rm raft_raft", "one-host.md"))
            growth.restore_on_nodes(machines, self._type("echo $BACKUP"))
            uri = manual.manifest("raftstorage://node-1", "one-host.md")
            merge(self._stack["services"]["backend"], {"environment": uri, "extra_hosts": NODE_ADDRESSES})
            self._check_and_edit(site := self._start_site())
            growth.wait_for_nodes(machines)
            machines.replace_nodes(1)
            self._check_and_edit(site)

    def start_new_site(self) -> None:
        self._replace_host()
        edit_settings(BACKUP=f"{self._bucket}/new-site", CERTS="1")
        self._type(manual.block("embedded:", "one-host.md"))
        self._stack, self._expected = make_new_stack(), {}
        site = self._start_site()
        self._type(manual.block("until raftstorage", "one-host.md"))
        self._create_content(site)

    def stop_backup(self) -> None:
        """The monitor's heartbeats stop while the bucket is unreachable, and the site keeps working."""
        assert self._is_heartbeat_sent()
        with self._block_bucket():
            self._check_and_edit(self._find_site())
            wait_for(
                lambda: not self._is_heartbeat_sent(), "the alert", timeout=MAX_ALERT_SECONDS + 60, interval=15
            )
            report(self._type("raftstorage status"))
        eventually(self._is_heartbeat_sent, "the backup to resume", interval=5)

    def upgrade(self) -> None:
        """The running backend survives the node's restart. The new image has the same code."""
        backends = self._host.list_containers("site_backend")
        edit_settings(IMAGE="localhost/raftstorage:2")
        self._type(manual.block("backup try", "one-host.md", CHECKOUT=self._checkout))
        assert "localhost/raftstorage:2" in self._host.sh("docker ps -f name=raft_raft")
        self._check_and_edit(self._find_site())
        assert self._host.list_containers("site_backend") == backends

    def renew_certificates(self) -> None:
        """The next deployment of the site uses the new secrets."""
        edit_settings(CERTS="2")
        self._type(manual.block("issue --all", "one-host.md"))
        for secret in self._stack["secrets"].values():
            secret["name"] = secret["name"].replace("-1", "-2")
        self._check_and_edit(self._find_site())

    def lose_volume(self) -> None:
        """Plone starts on no other database, whichever image or stack file is deployed."""
        self._wait_for_backup()
        self._type("""
            node=$(list_containers raft_raft)
            docker pause $node && rm -r ../docker/volumes/$VOLUME/_data/node && docker kill $node
        """)
        self._wait_for_failure("raft_raft", "is empty")
        assert not self._is_heartbeat_sent()
        stock = {"services": {"backend": self._stack["services"]["backend"] | {"image": STOCK_BACKEND}}}
        for stack, error in (
            (self._stack, "ClientDisconnected"),
            (self._stack | stock, "moved-to-raftstorage"),
            (yaml.safe_load(OLD_STACK.read_text()), 'host name "db"'),
        ):
            self._type("stop_service site_backend")
            self._deploy(stack)
            self._wait_for_failure("site_backend", error)
        assert "no such file or directory" in self._host.sh("docker service ps --no-trunc site_db")
        self._host.sh("docker service rm site_db")

    def restore_volume(self) -> None:
        self._type(manual.span("stop_service", "one-host.md"))
        self._restore(2)

    def restore_host(self) -> None:
        self._wait_for_backup()
        self._replace_host()
        self._restore(3)

    # ---- the operator ----------------------------------------------------------------------------------

    def _type(self, commands: str) -> str:
        return self._host.sh(f". {SETTINGS}\n{commands}")

    def _set_up_host(self) -> None:
        self._host.sh(manual.block("network create", "one-host.md", CHECKOUT=self._checkout))

    def _replace_host(self) -> None:
        self._host.sh("cp -r /srv/raft saved")
        self._host.replace()
        self._host.sh("mv saved /srv/raft")
        self._set_up_host()

    @contextmanager
    def _block_bucket(self) -> Iterator[None]:
        rule = f"INPUT -p tcp --dport {urlsplit(self._endpoint).port} -j REJECT --reject-with tcp-reset"
        self._host.sh(f"iptables -I {rule}")
        yield
        self._host.sh(f"iptables -D {rule}")

    def _is_bucket_accepted(self) -> bool:
        output = self._type(f"{manual.block('backup list', 'one-host.md').strip()} || true")
        return manual.span("no backup", "one-host.md") in output

    def _restore(self, number: int) -> None:
        old = self._type("echo $BACKUP")
        edit_settings(BACKUP=f"{self._bucket}/site-{number}", VOLUME=f"raft-{number}")
        self._type(manual.block("OLD_BACKUP", "one-host.md", OLD_BACKUP=old))
        site = self._start_site()
        report(f"comparing {len(self._expected)} pages and files")
        self._check_and_edit(site)
        eventually(self._is_heartbeat_sent, "the first backup", interval=5)

    def _is_heartbeat_sent(self) -> bool:
        """Run the crontab's command in cron's shell. A file stands in for the monitor."""
        line = manual.block("MONITOR_URL", "one-host.md", MONITOR_URL=SETTINGS.as_uri())
        return not self._host.run(f"sh -c {shlex.quote(line.split(maxsplit=5)[5])}").returncode

    def _wait_for_backup(self) -> None:
        """Wait until the node's own backup has the last commit."""
        last = json.loads(self._type("raftstorage log -n 1 --json"))["tid"]
        eventually(lambda: last in self._type("raftstorage backup list $BACKUP --json"), "the backup", interval=3)

    def _wait_for_failure(self, service: str, error: str) -> None:
        def has_failed() -> bool:
            assert not self._host.list_containers(service, "-f health=healthy"), f"{service} has started"
            exited = self._host.list_containers(service, "-f status=exited")
            return any(error in self._host.run(f"docker logs --tail 20 {each}").stdout for each in exited)

        eventually(has_failed, f"{service} to fail with {error!r}", interval=2)

    def _deploy(self, stack: Object) -> None:
        (self._host.directory / "site.yml").write_text(yaml.safe_dump(stack))
        self._host.sh("docker stack deploy --resolve-image never -c site.yml site")

    # ---- the editor ------------------------------------------------------------------------------------

    def _start_site(self) -> Site:
        self._deploy(self._stack)
        eventually(lambda: self._host.list_containers("site_backend", "-f health=healthy"), "Plone", interval=2)
        return self._find_site()

    def _create_content(self, site: Site) -> None:
        (backend,) = self._host.list_containers("site_backend")
        self._host.sh(f"docker exec -e ADMIN_PASSWORD={PASSWORD} {backend} bash docker-entrypoint.sh create-site")
        site.call("", {"@type": "Folder", "id": "content", "title": "content"})
        self._check_and_edit(site)

    def _find_site(self) -> Site:
        (backend,) = self._host.list_containers("site_backend")
        return Site(f"http://{self._host.find_address(backend)}:8080/Plone")

    def _check_and_edit(self, site: Site) -> None:
        assert read_content(site) == self._expected
        self._expected |= add_content(site, f"after-{len(self._expected)}")


STEPS = (
    Campaign.create_site,
    Campaign.prepare,
    Campaign.move,
    Campaign.recover_page,
    Campaign.go_back,
    Campaign.move_again,
    Campaign.upgrade,
    Campaign.renew_certificates,
    Campaign.lose_volume,
    Campaign.restore_volume,
    Campaign.restore_host,
    Campaign.grow,
    Campaign.start_new_site,
    Campaign.stop_backup,
)


def make_new_stack() -> Object:
    """Return the site's stack after the page's edits."""
    stack: Object = yaml.safe_load(OLD_STACK.read_text())
    del stack["services"]["db"], stack["volumes"]["vol-site-data"], stack["services"]["backend"]["depends_on"]
    merge(stack, manual.manifest("services:", "one-host.md"))
    return stack


def edit_settings(**values: str) -> None:
    for name, value in values.items():
        text, count = re.subn(rf"(?m)^export {name}=.*", f"export {name}={value}", SETTINGS.read_text())
        assert count == 1
        SETTINGS.write_text(text)


def merge(target: Object, changes: Object) -> None:
    for key, value in changes.items():
        if isinstance(value, dict):
            merge(target.setdefault(key, {}), value)
        else:
            target[key] = value
