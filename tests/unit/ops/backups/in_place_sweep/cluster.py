"""Three production nodes on a simulated network, on which a test can observe the requests of a process."""

from collections.abc import Callable
from contextlib import asynccontextmanager

from raftstorage.node.rpc.auth import Caller
from raftstorage.node.service.admin.catalog import CatalogAdmin
from raftstorage.node.versions import FEATURE_LEVEL
from raftstorage.proto import admin_pb2
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.addresses import join_database

from tests.simulation.lifecycle.site import NoChecker
from tests.simulation.network import Network
from tests.simulation.sites import threads
from tests.simulation.sites.site import SiteNode

MEMBERS = {number: f"node{number}:1" for number in (1, 2, 3)}
POLL_SECONDS = 0.05


class ObservedNetwork(Network):
    def __init__(self, world):
        super().__init__(world)
        #: By the name of a process, a function that is called with each request that the process sends.
        self.observers: dict[str, Callable[[pb.Request], object]] = {}

    @asynccontextmanager
    async def dial(self, client, loop, path):
        async with super().dial(client, loop, path) as stream:
            write = stream.write

            async def observe_and_write(batch):
                for request in batch.requests if client in self.observers else ():
                    self.observers[client](request)
                await write(batch)

            stream.write = observe_and_write
            yield stream


class _Node(SiteNode):
    def _tune_service(self, service):
        """Keep production's thresholds, such as the time for which an unused upload stays."""


class SimCluster:
    """The site at which a run's programs start. Call the methods from a program's thread."""

    def __init__(self, world):
        self._world = world
        self.network = ObservedNetwork(world)
        self._nodes = [_Node(*member, world, self.network, MEMBERS, NoChecker()) for member in MEMBERS.items()]

    def has(self, address):
        return address in MEMBERS.values()

    def locate(self, database):
        return join_database(",".join(MEMBERS.values()), database)

    def start(self, databases):
        """Start the nodes, and create the named `databases`."""
        for node in self._nodes:
            node.belong_to("ab" * 16)
            node.segment_bytes = 16 << 10
            self._world.after(0.0, node.start)
        _wait_for(lambda: all(n.up and n.driver.committed_membership.level == FEATURE_LEVEL for n in self._nodes))
        leader = self.wait_for_leader()
        admin = CatalogAdmin(leader.driver, leader.identity.cluster_id, leader.storage_servicer.services)
        request = admin_pb2.ChangeDatabasesRequest(request_id=bytes(16), create={"names": databases})
        creation = leader.loop.create_task(admin.change(request, Caller()))
        _wait_for(creation.done)
        creation.result()

    def wait_for_leader(self):
        return _wait_for(lambda: next((n for n in self._nodes if n.up and n.driver.is_ready_leader), None))

    def drop_responses(self, process):
        """Let nothing reach the process any more. Its own requests still arrive."""
        self.network.cuts.update((node.name, process) for node in self._nodes)

    def reset_connections(self, process):
        for node in self._nodes:
            self.network.reset(node.name, process)


def _wait_for(condition):
    while not (found := condition()):
        threads.sleep(POLL_SECONDS)
    return found
