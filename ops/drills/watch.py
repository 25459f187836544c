"""`raftstorage drill watch`: runs a drill's clients on an existing cluster while the operator causes the fault."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

from raftstorage.node.diagnostics.findings import diagnose
from raftstorage.node.diagnostics.status import NodeStatus
from raftstorage.ops.addresses import split_location
from raftstorage.ops.admin.polling import STATUS_TIMEOUT_SECONDS, ClusterPoller
from raftstorage.ops.drills.observer import FaultObserver, PauseObserver, SiteView, view_site
from raftstorage.ops.drills.results import Event, Limits, Outcome, identify_cluster
from raftstorage.ops.drills.scenarios import WATCH
from raftstorage.ops.drills.session import DrillSession, Load, Period, ProgressCallback
from raftstorage.ops.drills.workload import describe_writes
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.addresses import join_database
from raftstorage.proto.transport.tls import client_access

_POLL_SECONDS = 0.25


@dataclass(frozen=True, slots=True)
class WatchedDatabase:
    """A database's `host:port,...[/NAME]`, with the options `other_site` and `other_site_tls` of its clients."""

    location: str
    other_site: str = ""
    other_site_tls: Path | None = None

    @property
    def name(self) -> str:
        return split_location(self.location)[1] or "1"

    @property
    def addresses(self) -> str:
        """The equivalent of `DrillTarget.addresses`."""
        options = {"other_site": self.other_site, "other_site_tls": self.other_site_tls}
        return f"{self.location}?{urlencode({name: value for name, value in options.items() if value})}"

    def create_pollers(self, poll_seconds: float | None = None) -> dict[str, ClusterPoller]:
        """Return a poller for each site, by location."""
        pollers = {self.location: ClusterPoller(self.location, None, poll_seconds)}
        if self.other_site:
            nodes, name = split_location(self.other_site)
            other = join_database(",".join(nodes), name or self.name)
            pollers[other] = ClusterPoller(other, client_access(self.other_site_tls), poll_seconds)
        return pollers


def watch_cluster(
    database: WatchedDatabase,
    seconds: float,
    load: Load,
    limits: Limits,
    log: ProgressCallback,
    prompt: Callable[[str], str] | None,
) -> Outcome:
    """Ask for confirmation, run the clients for `seconds` or until a signal arrives, and check their results.

    `prompt` must return the database's name to confirm. If `prompt` is None, no confirmation is required. Raises
    CommandError if the drill is not confirmed, or if the database accepts no writes.
    """
    name, pollers = database.name, database.create_pollers()
    with ExitStack() as stack:
        sites = {location: _poll_patiently(stack.enter_context(each), load) for location, each in pollers.items()}
        _require_writable(sites)
        clusters = [identify_cluster(*each) for each in sites.items()]
        session, period = DrillSession(database.addresses, clusters, load, log), Period(WATCH)
        log(f"This drill watches {' and '.join(map(str, clusters))}. It injects no fault.")
        log(describe_writes(load.writers, name))
        for finding in (each for statuses in sites.values() for each in diagnose(statuses)):
            session.warn(finding.text)
        if prompt is not None and prompt(f"Type the database's name, {name}, to continue: ") != name:
            raise CommandError("not confirmed; nothing was done")
        views = [view_site(_poll_patiently(each, load)) for each in pollers.values()]
        # These pollers do not wait for a node that hangs, which would delay the news from the other nodes.
        quick = [stack.enter_context(each) for each in database.create_pollers(_POLL_SECONDS).values()]
        session.run(lambda: _observe(session, period, quick, views, seconds))
    return session.outcome(period, limits)


def _poll_patiently(poller: ClusterPoller, load: Load) -> list[NodeStatus]:
    """Poll a site, and wait for slow nodes only if the other nodes show no leader."""
    statuses = poller.poll(STATUS_TIMEOUT_SECONDS)
    return statuses if view_site(statuses).leader else poller.poll(load.wait_timeout)


def _require_writable(sites: dict[str, list[NodeStatus]]) -> None:
    for location, statuses in sites.items():
        if not view_site(statuses).leader:
            raise CommandError("\n".join([f"cannot watch {location}:", *map(str, diagnose(statuses))]))
    if not any(view_site(statuses).is_writable for statuses in sites.values()):
        raise CommandError(
            f"cannot watch {' and '.join(sites)}: the database accepts no writes. For a secondary site, add the "
            "primary site with --other-site. Otherwise follow the advice of raftstorage status"
        )


def _observe(
    session: DrillSession,
    period: Period,
    pollers: Sequence[ClusterPoller],
    views: Sequence[SiteView],
    seconds: float,
) -> None:
    """Report events as they happen, and record them in `period`."""

    def report(event: Event) -> None:
        period.events.append(event)
        session.log(f"{event.at - period.begun:7.1f} s  {event.text}")

    views, stop = _view_sites(pollers, views), threading.Event()
    period.begun = time.monotonic()
    faults = FaultObserver(views, period.begun, report)
    pauses = PauseObserver(session.load.writers, period.begun, report)
    period.faults = faults.faults
    leader = next((view.leader for view in views if view.is_writable), "unknown")
    thread = ThreadPoolExecutor(1)  # signals reach only the main thread, and so never interrupt a poll
    try:
        polling = thread.submit(_poll_until, stop, pollers, faults)
        with suppress(KeyboardInterrupt, SystemExit):  # a signal is a normal way to end this drill
            session.log(
                f"ready: the leader is {leader}. Cause the fault now. The drill ends in {seconds:g} s, or on "
                "Ctrl-C"
            )
            while time.monotonic() < period.begun + seconds and not polling.done():
                time.sleep(_POLL_SECONDS)
                session.check_clients()
                pauses.observe(session.writers.acks, time.monotonic())
        session.log("waiting for the clients to finish")
        session.writers.wait_resumed(time.monotonic(), session.load.wait_timeout)
        pauses.observe(session.writers.acks, time.monotonic())
    finally:
        period.ended = time.monotonic()
        stop.set()
        thread.shutdown()
    polling.result()


def _poll_until(stop: threading.Event, pollers: Sequence[ClusterPoller], observer: FaultObserver) -> None:
    """Poll until `stop` is set, and then once more, so that a fault in the last moment is observed too."""
    is_last = False
    while not is_last:
        is_last = stop.wait(_POLL_SECONDS)
        begun = time.monotonic()
        observer.observe(_view_sites(pollers, observer.views), begun, time.monotonic())


def _view_sites(pollers: Sequence[ClusterPoller], previous: Sequence[SiteView]) -> list[SiteView]:
    views = []
    for poller, view in zip(pollers, previous, strict=True):
        try:
            views.append(view_site(poller.poll(STATUS_TIMEOUT_SECONDS), view))
        except CommandError:  # only nodes that lack the database respond, such as a node that is being replaced
            views.append(view_site([]))
    return views
