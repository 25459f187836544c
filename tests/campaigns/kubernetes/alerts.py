"""The check of the backup alerts, with a real Prometheus and the chart's unchanged rules. It mostly waits."""

from __future__ import annotations

import json
import time
from urllib.error import URLError

import yaml

from tests.campaigns.kubernetes.machine import ADDRESS, DOMAIN, eventually
from tests.campaigns.kubernetes.recovery import backup_values, wait_for_backup
from tests.campaigns.kubernetes.release import Release, fetch, report

#: The manual promises an alert within this time after a continuous backup has stopped.
MAX_ALERT_SECONDS = 15 * 60
PROMETHEUS = "127.0.0.1:9090"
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
    for expected in (("RaftStorageNoBackup", "never", "shop"), ("RaftStorageCopyOverdue", "stopped", "shop")):
        left = began + MAX_ALERT_SECONDS - time.monotonic()
        eventually(lambda: expected in _list_firing(), f"the alert {expected}", seconds=left, interval=5)  # noqa: B023
        report(f"{expected[0]} fires after {time.monotonic() - began:.0f} s")
    assert not [
        name for name, job, _ in _list_firing() if job == "working" and ("Copy" in name or "Backup" in name)
    ]
    status = stopped.sh("kubectl exec stopped-raftstorage-0 -- raftstorage status localhost:7441 || true")
    assert "minutes old" in status, status
    for release in releases:
        release.uninstall()


def _start_prometheus(releases: list[Release]) -> None:
    """Start Prometheus with the rules that the chart renders for the first release, without the operator."""
    first, machine = releases[0], releases[0].machine
    render = (
        f"helm get values {first.name} -o yaml | helm template {first.name} helm/raftstorage -f - "
        "--set metrics.alerts.enabled=true --api-versions monitoring.coreos.com/v1 -s templates/alerts.yaml"
    )
    rules, config = machine.directory / "rules.yaml", machine.directory / "prometheus.yaml"
    rules.write_text(json.dumps(yaml.safe_load(first.sh(render))["spec"]))
    jobs = [
        {
            "job_name": each.name,
            "dns_sd_configs": [
                {"names": [f"{each.fullname}-peers.default.svc.{DOMAIN}"], "type": "A", "port": 9441}
            ],
        }
        for each in releases
    ]
    settings = {"global": {"scrape_interval": "15s"}, "rule_files": [str(rules)], "scrape_configs": jobs}
    config.write_text(json.dumps(settings))
    storage = f"--storage.tsdb.path={machine.directory / 'tsdb'}"
    machine.start("prometheus", f"--config.file={config}", storage, f"--web.listen-address={PROMETHEUS}")


def _list_firing() -> set[tuple[str, str, str]]:
    """Return the name, job and database of each firing alert."""
    try:
        alerts = json.loads(fetch(f"http://{PROMETHEUS}/api/v1/alerts"))["data"]["alerts"]
    except URLError:  # Prometheus is starting
        return set()
    firing = [each["labels"] for each in alerts if each["state"] == "firing"]
    return {(each["alertname"], each.get("job", ""), each.get("database", "")) for each in firing}
