"""Total outages of the chart's pods: `python -m tests.campaigns.outages --runs N --seed S`.

All pods, which run as local processes, are killed simultaneously under load. They restart in random order, with up
to two volumes lost and with DNS names that resolve late. If a majority keeps its volumes, the clients' history
must be consistent. Otherwise, no node may accept commits. The exit status is 0 only if no run lost a commit.
"""

from __future__ import annotations

import logging
import random
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated

import grpc
import typer
from raftstorage.client import ClientStorage
from raftstorage.proto.admin_pb2 import IdentifyRequest
from transaction.interfaces import TransientError
from ZODB.utils import z64

from tests.campaigns.nemesis.clients import Workload
from tests.support.admin_stub import create_admin_stub
from tests.support.commits import commit
from tests.support.helm.charts import PLAINTEXT, Manifests, parse, pinned_helm, template
from tests.support.helm.pods import Pods, values
from tests.support.membership import SECONDS, eventually
from tests.support.proxy import ThreadedProxy

PODS = 3
#: Choices for the number of lost volumes. Losing two of three is rare, because it destroys the release.
LOST = (0, 1, 1, 1, 1, 2)
#: Maximum number of outages per release.
MAX_OUTAGES = 15
#: How long to attempt a commit that must not succeed.
REJECTED_COMMIT_SECONDS = 2.0
TICKS = {"node.tickMs": 30}


class Release:
    """A release bootstrapped with one or three pods. Its clients run until `stack` is closed."""

    def __init__(
        self, helm: str, pods: Pods, names: list[ThreadedProxy], rng: random.Random, stack: ExitStack
    ) -> None:
        self._pods, self._names, self._rng = pods, names, rng
        founders = rng.choice((1, PODS))
        self.manifests = self._rendered(helm, replicaCount=PODS, foundingReplicaCount=founders)
        self._start(rng.sample(range(founders), founders), self._rendered(helm, replicaCount=founders))
        self._workload = stack.enter_context(Workload(",".join(pods.addresses(PODS)), 2, rng))
        self._start(range(founders, PODS), self.manifests)
        self._all_vote()

    def _rendered(self, helm: str, **counts: int) -> Manifests:
        return parse(template(helm, [*PLAINTEXT, *values(**counts, **TICKS)]))

    def _start(self, ordinals: Sequence[int], manifests: Manifests) -> None:
        """Start the pods one at a time. Some of their names resolve only after all have started."""
        for ordinal in ordinals:
            if self._rng.random() < 0.5:
                self._names[ordinal].new_connections = "refuse"
            self._pods.start(manifests, ordinal)
            time.sleep(self._rng.choice((0.0, 0.0, 0.3, 1.0)))
        for ordinal in self._rng.sample(list(ordinals), len(ordinals)):
            self._names[ordinal].new_connections = "forward"
            time.sleep(self._rng.choice((0.0, 0.2)))

    def _all_vote(self) -> None:
        """Wait until the voters are exactly the running nodes, so nodes that lost their volume have been
        replaced.
        """
        nodes = {self._pods.serves(ordinal) for ordinal in range(PODS)}
        eventually(lambda: set(self._pods.voters(PODS)) == nodes, f"the voters to be {nodes}")

    def outages(self, limit: int) -> Iterator[int]:
        """Run up to `limit` outages, and yield how many volumes each lost. Stops after a majority is lost."""
        for _ in range(limit):
            self._workload.more(self._rng.randrange(1, 4))
            lost = self._rng.sample(range(PODS), self._rng.choice(LOST))
            if 2 * len(lost) > PODS:
                break
            self._cause_outage(lost)
            self._workload.more(1)
            self._all_vote()
            yield len(lost)
        self._workload.stop()
        self._workload.check()
        if 2 * len(lost) > PODS:
            self._cause_outage(lost)
            self._assert_rejects_commits()
            yield len(lost)

    def _cause_outage(self, lost: Sequence[int]) -> None:
        """Kill all pods, and restart them without the volumes in `lost`."""
        for ordinal in range(PODS):
            self._pods.kill(ordinal)
        for ordinal in lost:
            shutil.rmtree(self._pods.volume(ordinal))
            self._pods.log(ordinal).unlink()
        self._start(self._rng.sample(range(PODS), PODS), self.manifests)

    def _assert_rejects_commits(self) -> None:
        for address in self._pods.addresses(PODS):
            with grpc.insecure_channel(address) as channel:
                create_admin_stub(channel).Identify(IdentifyRequest(), timeout=SECONDS, wait_for_ready=True)
        with closing(
            ClientStorage(
                self._pods.addresses(PODS),
                wait=False,
                wait_timeout=REJECTED_COMMIT_SECONDS,
                commit_timeout=REJECTED_COMMIT_SECONDS,
            )
        ) as storage:
            try:
                commit(storage, {storage.new_oid(): (z64, b"in vain")})
            except TransientError:
                return
        raise AssertionError("a commit was accepted although a majority of the volumes was lost")


def run(helm: str, runs: int, seed: int, directory: Path) -> Counter[int]:
    """Run the outages, and count them by lost volumes. An AssertionError names the run that failed."""
    done: Counter[int] = Counter()
    while (number := done.total()) < runs:
        rng = random.Random(f"{seed}/{number}")
        home = directory / str(number)
        home.mkdir()
        pods = Pods(home)
        with ExitStack() as proxies:
            # A proxy is the mock of a pod's DNS name. It refuses connections while the name does not resolve.
            names = [proxies.enter_context(closing(ThreadedProxy(f"127.0.0.1:{port}"))) for port in pods.ports]
            pods.names = [name.port for name in names]
            try:
                with ExitStack() as stack:
                    release = Release(helm, pods, names, rng, stack)
                    done.update(release.outages(min(MAX_OUTAGES, runs - number)))
            except Exception as error:
                raise AssertionError(f"run {number} of seed {seed}, in {home}: {error!r}") from error
            finally:
                pods.close()
        shutil.rmtree(home)
    return done


def main(
    runs: Annotated[int, typer.Option(min=1, help="How many outages.")] = 200,
    seed: Annotated[int, typer.Option(help="Seed for all random choices.")] = 0,
) -> None:
    """Repeatedly kill all pods of the chart, delete volumes, and check that no commit is lost."""
    logging.getLogger("raftstorage").setLevel(logging.ERROR)
    began = time.monotonic()
    done = run(pinned_helm(), runs, seed, Path(tempfile.mkdtemp(prefix="outages-")))
    summary = ", ".join(f"{count} with {lost} of {PODS} volumes lost" for lost, count in sorted(done.items()))
    print(f"{done.total()} outages in {time.monotonic() - began:.0f} s, none lost a commit: {summary}")


if __name__ == "__main__":
    typer.run(main)
