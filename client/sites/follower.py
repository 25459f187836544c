"""Has a cluster follow another one, the site: client of both."""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from raftstorage.proto import LINEAGE_LEVEL
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.tids import Z64
from raftstorage.proto.words.names import time_of

from ..cluster import Cluster
from ..cluster.standing import StandingRefused, stand
from ..cluster.subscriptions import subscribe, tried
from ..flows.cluster_errors import ClusterError
from ..storage.bulk import restore_all
from ..storage.reader_at import transaction_pages
from .site_news import Run, news

log = logging.getLogger(__name__)

#: How often both clusters are told how far this one is. The site is asked for its newest transaction then,
#: whether it has told of one or not.
TELL_SECONDS = 5.0
#: Transactions gather for so long before they are read.
GATHER_SECONDS = 0.05
#: Pauses after a failure: at first, and at most.
AT_FIRST, AT_MOST = 0.2, 10.0
#: Another node's program has brought nothing for so long: this one does.
SILENT_SECONDS = 15.0
#: How often a program looks whether it is to bring something, while another one does.
LOOK_SECONDS = 1.0
#: How often the site hears that the copy can be opened: it is open.
TRIED_SECONDS = 86_400.0
#: Transactions that are counted at most, when they are not here yet.
MOST_BEHIND = 1_000_000
DELIVERY_SECONDS = 60.0


class Follower:
    """Reads in `site`, and writes `here`. `where`: the site's addresses, for users who want to write.

    `beside`: a node's address. While another node leads, the program beside that one does the work. Empty: this
    one always does.
    """

    def __init__(self, site: Cluster, here: Cluster, where: str, beside: str = "") -> None:
        self._site = site
        self._here = here
        self._where = where
        self._beside = beside
        self._name = ""
        self._following = b""
        self._last, self._packs = Z64, 0
        self._news = threading.Event()
        self._heard: deque[bytes] = deque(maxlen=MOST_BEHIND)  # by tid, what is not here
        self._told = -TELL_SECONDS
        self._tried = 0.0
        self._silence = 0, 0.0  # when another program was last heard of, and since when nothing came
        site.feed.sink = self._hear

    def _hear(self, tid: bytes, oids: Sequence[bytes]) -> None:
        self._heard.append(tid)
        self._news.set()

    def begin(self) -> None:
        """Finds out where to go on. StandingRefused: `here` cannot follow that site; SubscriptionRefused."""
        site, here = self._site, self._here
        standing = stand(here)
        if standing.takeover and not (standing.following or standing.stopped):
            if standing.site:
                tell_left(site, here, standing)
            raise StandingRefused("this cluster takes writes, and follows no other")
        known = {site.history, *site.limits.leader.past}
        if standing.following and standing.history and standing.history not in known:
            raise StandingRefused(f"{self._where} is another database than the one that is followed here")
        if standing.stopped and ((theirs := stand(site)).following or theirs.stopped):
            # If each followed the other, neither could be promoted.
            raise StandingRefused(f"this cluster has stopped, and {self._where} has not taken over yet")
        last = here.read_point()
        if last != Z64 and (standing.following or (standing.stopped and last <= standing.common)):
            self._check(last)
        follow = pb.Follow(following=os.urandom(16), site=self._where, history=site.history)
        follow.origin, follow.promoted = site.site.origin, site.site.lineage.promoted
        follow.with_ids = site.reaches(LINEAGE_LEVEL)
        standing = stand(here, pb.Stand(follow=follow))
        self._following, self._last, self._packs = standing.following, last, standing.packs
        self._name = f"site {here.cluster_id[:8]}"
        subscribe(site, self._name, last)  # packs wait from now on

    def _check(self, last: bytes) -> None:
        """The transaction that `here` ends with has to be there."""
        point = self._site.read_point()
        page = next(transaction_pages(self._site, last, last, min(last, point), only_oids=True), None)
        if page is None or (page.packed < last and all(each.tid != last for each in page.transactions)):
            raise StandingRefused(
                f"{self._where} does not have transaction {last.hex()}, which is here: it was set back to an "
                "older copy. Follow it with an empty cluster, and keep this one until nobody misses what it has"
            )

    def bring(self, *, everything: bool = False) -> bytes:
        """What was committed, and has been heard of, before this call; the newest tid that is here. `everything`:
        also what the site has not told of yet."""
        now = time.time()
        tells = everything or time.monotonic() - self._told >= TELL_SECONDS
        point = max(self._site.read_point() if tells else self._site.feed.newest, self._last)
        found = news(self._site, self._last, self._packs, point)
        over = False
        while not over:
            run = Run(self._site, found, time.monotonic() + TELL_SECONDS)
            restore_all(self._here, run, None, DELIVERY_SECONDS, self._following)
            self._last = run.last or self._last
            match run.stopped_at:
                case pb.PackEvent() as event:
                    stand(self._here, pb.Stand(pack=event))
                    self._packs = event.number
                case bytes() as packed:
                    log.warning("a pack did not wait: nothing can be read here before %s", time_of(packed))
                    self._reached(whole_from=packed)
            over = run.over
            if over and tells:
                self._tell(int(now * 1000))
            elif not over and time.monotonic() - self._told >= TELL_SECONDS:
                self._tell(0)
        return self._last

    def _tell(self, complete: int) -> None:
        while self._heard and self._heard[0] <= self._last:
            self._heard.popleft()
        self._reached(complete=complete, behind=len(self._heard))
        subscribe(self._site, self._name, self._last)
        if complete and time.time() - self._tried > TRIED_SECONDS:
            tried(self._site, self._name, 0.0)
            self._tried = time.time()
        self._told = time.monotonic()

    def _reached(self, complete: int = 0, behind: int = 0, whole_from: bytes = b"") -> None:
        news = pb.Reached(complete=complete, behind=behind, whole_from=whole_from)
        stand(self._here, pb.Stand(reached=news))

    def follow(self, goes_on: Callable[[], bool] = lambda: True) -> None:
        """Brings what is new as long as `goes_on`. Clusters that do not answer, or refuse, are asked again."""
        trouble, pause, begins = "", AT_FIRST, not self._following
        while goes_on():
            try:
                if not self._is_due():
                    begins = True
                    time.sleep(LOOK_SECONDS)
                    continue
                if begins:
                    self.begin()
                    begins = False
                self._news.clear()
                self.bring()
            except Exception as error:
                if str(error) != trouble:
                    log.warning("nothing is brought here: %s", error, exc_info=not isinstance(error, EXPECTED))
                trouble, begins = str(error), True
                time.sleep(pause)
                pause = min(2 * pause, AT_MOST)
                continue
            if trouble:
                log.warning("it goes on: all is here up to %s", time_of(self._last))
            trouble, pause = "", AT_FIRST
            self._news.wait(TELL_SECONDS)
            time.sleep(GATHER_SECONDS)

    def _is_due(self) -> bool:
        """Whether this program is to bring what is new."""
        if not self._beside or self._here.leader_address() == self._beside:
            return True
        heard, since = stand(self._here).heard, time.monotonic()
        if heard != self._silence[0] or not self._silence[1]:
            self._silence = heard, since
        return since - self._silence[1] > SILENT_SECONDS


def tell_left(site: Cluster, here: Cluster, standing: pb.Standing) -> None:
    """Has a site stop that `here` has taken over from without its answer. StandingRefused: as when somebody has
    opened it again."""
    stop = pb.Stop(takeover=standing.takeover, site=addresses_of(here), common=standing.common)
    stop.promoted = standing.lineage.promoted
    stand(site, pb.Stand(stop=stop))
    stand(here, pb.Stand(told=standing.takeover))
    log.warning("%s has stopped: it knows now that this cluster has taken over", standing.site)


def addresses_of(cluster: Cluster) -> str:
    """Of its voters, as clients take them; of a node without one, how it was reached."""
    voters = [each.address for each in cluster.limits.leader.members if not each.learner]
    return ",".join(filter(None, voters)) or ",".join(cluster.addresses)


EXPECTED = (ClusterError, OSError)
