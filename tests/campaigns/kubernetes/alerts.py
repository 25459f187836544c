"""The checks of the alerts, with a real Prometheus and the chart's unchanged rules. They mostly wait."""

from __future__ import annotations

import json
import time
from pathlib import Path
from urllib.error import URLError

import yaml

from tests.campaigns.kubernetes import images
from tests.campaigns.kubernetes.machine import ADDRESS, DOMAIN, eventually
from tests.campaigns.kubernetes.recovery import backup_values, wait_for_backup
from tests.campaigns.kubernetes.release import SMALL, Release, fetch, report

#: The manual promises an alert within this time after a continuous backup has stopped.
MAX_ALERT_SECONDS = 15 * 60
PROMETHEUS = "127.0.0.1:9090"
SCRAPE_SECONDS = 10
#: Nothing listens on this port of the test machine.
BROKEN_STORE = f"--set backup.env.AWS_ENDPOINT_URL=http://{ADDRESS}:1"


def check_alerts(objects: Release) -> None:
    """Alerts fire for a backup that never worked and for a backup that stopped, but not for a working backup."""
    releases = never, stopped, working = [
        Release(objects.machine, name) for name in ("never", "stopped", "working")
    ]
    for release in releases:
        values = {"databases": ["shop"], "backup": backup_values(release.name, follow=True)}
        release.install(BROKEN_STORE * (release is never), values=values, voters=1)
    _start_prometheus(releases)
    for release in releases:
        with release.root(storage="shop") as root:
            root["state"] = "worth saving"
    for release in (stopped, working):
        wait_for_backup(release)
    began = time.monotonic()
    stopped.upgrade(BROKEN_STORE)
    for expected in (
        ("RaftStorageNoBackup", f"{never.fullname}-peers", "shop"),
        ("RaftStorageCopyOverdue", f"{stopped.fullname}-peers", "shop"),
    ):
        left = began + MAX_ALERT_SECONDS - time.monotonic()
        eventually(lambda: expected in _list_firing(), f"the alert {expected}", seconds=left, interval=5)  # noqa: B023
        report(f"{expected[0]} fires after {time.monotonic() - began:.0f} s")
    firing = [name for name, job, _ in _list_firing() if job == f"{working.fullname}-peers"]
    assert not [name for name in firing if "Copy" in name or "Backup" in name]
    status = stopped.sh("kubectl exec stopped-raftstorage-0 -- raftstorage status localhost:7441 || true")
    assert "minutes old" in status, status
    for release in releases:
        release.uninstall()


def check_shared_prometheus(objects: Release) -> None:
    """A release of the previous version is upgraded, gets a database, and is removed without alarming another."""
    staging = Release(objects.machine, "staging")
    chart = images.extract_previous(staging.directory / "previous-staging") / "helm" / "raftstorage"
    staging.issue_certificate()
    values = f"--set image.tag={images.PREVIOUS_TAG},tls.secretName=staging-tls --set 'databases={{shop}}'"
    staging.sh(f"helm install staging {chart} {SMALL} {values}")
    staging.wait_ready()
    with staging.writer(storage="shop") as writer:
        staging.upgrade("--set image.tag=")
        staging.wait_ready()
        _start_prometheus([objects, staging])
        pods = {pod["metadata"]["uid"] for pod in staging.pods().values()}
        staging.upgrade("--set 'databases={shop,blog}'")
        staging.wait_ready()
        assert "blog" in staging.raftstorage("database list")
        assert pods == {pod["metadata"]["uid"] for pod in staging.pods().values()}
    assert not writer.errors
    scraped = f"http://{PROMETHEUS}/api/v1/query?query=raftstorage_node_term"
    eventually(lambda: len(json.loads(fetch(scraped))["data"]["result"]) == 6, "a scrape of both releases")
    staging.uninstall()

    def list_down() -> list[str]:
        """Return the releases whose rule finds a cluster that is down. Prometheus still has both rule files."""
        groups = json.loads(fetch(f"http://{PROMETHEUS}/api/v1/rules"))["data"]["groups"]
        rules = [(Path(group["file"]).stem, rule) for group in groups for rule in group["rules"]]
        assert not [rule for _, rule in rules if rule["health"] == "err"]
        return [name for name, rule in rules if rule["name"] == "RaftStorageDown" and rule["alerts"]]

    eventually(list_down, "the removed release's own alert")
    time.sleep(2 * SCRAPE_SECONDS)  # the other release's rules are evaluated at another moment
    assert list_down() == ["staging"]


def _start_prometheus(releases: list[Release]) -> None:
    """Start Prometheus with each release's rules. There is no operator, so this imitates its labels."""
    machine = releases[0].machine
    directory = machine.directory / f"prometheus-{releases[-1].name}"
    directory.mkdir()
    for each in releases:
        render = (
            f"helm get values {each.name} -o yaml | helm template {each.name} helm/raftstorage -f - "
            "--set metrics.alerts.enabled=true,metrics.serviceMonitor.enabled=true "
            "--api-versions monitoring.coreos.com/v1 -s templates/alerts.yaml"
        )
        (directory / f"{each.name}.rules").write_text(json.dumps(yaml.safe_load(each.sh(render))["spec"]))
    jobs = [
        {
            "job_name": f"{each.fullname}-peers",
            "dns_sd_configs": [
                {"names": [f"{each.fullname}-peers.default.svc.{DOMAIN}"], "type": "A", "port": 9441}
            ],
            "relabel_configs": [{"target_label": "namespace", "replacement": "default"}],
        }
        for each in releases
    ]
    intervals = dict.fromkeys(("scrape_interval", "evaluation_interval"), f"{SCRAPE_SECONDS}s")
    config = directory / "prometheus.yaml"
    config.write_text(json.dumps({"global": intervals, "rule_files": ["*.rules"], "scrape_configs": jobs}))
    storage = f"--storage.tsdb.path={directory / 'tsdb'}"
    machine.start("prometheus", f"--config.file={config}", storage, f"--web.listen-address={PROMETHEUS}")


def _list_firing() -> set[tuple[str, str, str]]:
    """Return the name, job and database of each firing alert."""
    try:
        alerts = json.loads(fetch(f"http://{PROMETHEUS}/api/v1/alerts"))["data"]["alerts"]
    except URLError:  # Prometheus is starting
        return set()
    firing = [each["labels"] for each in alerts if each["state"] == "firing"]
    return {(each["alertname"], each.get("job", ""), each.get("database", "")) for each in firing}
