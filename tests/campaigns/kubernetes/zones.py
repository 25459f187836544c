"""Checks of zones and of the drills that need several machines. Each machine is in a zone of its own."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from tests.campaigns.kubernetes.machine import eventually
from tests.campaigns.kubernetes.machines import list_voters
from tests.campaigns.kubernetes.release import Release
from tests.campaigns.kubernetes.workers import three_machines


def check_zones(objects: Release) -> None:
    """Nodes learn their zones, the cluster survives the loss of one, and `leaderZone` moves the leader."""
    release = Release(objects.machine, "zoned")
    with three_machines(objects.machine):
        release.install("--set separateMachines=true --set drill.enabled=true --set drill.name=zone-loss")
        zones = {pod: machine.replace("worker", "zone") for pod, machine in list_voters(release).items()}
        for name, pod in release.pods().items():
            assert pod["metadata"]["labels"]["topology.kubernetes.io/zone"] == zones[name]
        assert "killed (SIGKILL)" in release.run_drill_once("--times=1")

        # A rollout restarts the first pod last, so only a transfer can make that pod the leader.
        first = min(zones)
        release.upgrade(f"--set leaderZone={zones[first]} --set drill.name=lose-disk")
        release.wait_ready()
        eventually(lambda: release.leader() == first, "the leader to move to its zone")
        _interrupt_drill(release)
        release.delete_with_volumes()


def _interrupt_drill(release: Release) -> None:
    """Delete the pod of `lose-disk` after its first round, as an eviction does. The drill must still report."""
    release.sh(f"kubectl create job evicted --from=cronjob/{release.fullname}-drill")

    def wait_for_line(text: str) -> None:
        eventually(lambda: text in release.sh("kubectl logs job/evicted || true"), f"the drill to print {text!r}")

    wait_for_line("verifying the data")
    with ThreadPoolExecutor(1) as terminal:
        log = terminal.submit(release.sh, "kubectl logs -f job/evicted")
        wait_for_line("lose-disk 1:")
        release.sh("kubectl delete job evicted")
    report = log.result()
    assert "interrupted" in report and "commits lost" in report and "not checked" not in report, report
