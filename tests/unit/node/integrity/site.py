"""Real nodes with a few records and blobs, whose files a test can damage."""

import os
import random
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage
from raftstorage.node.rpc.admin_client import connect_admin
from raftstorage.node.snapshots.install import current_database
from raftstorage.proto import admin_pb2 as pb
from ZODB.blob import Blob

from tests.support.admin_stub import create_admin_stub
from tests.support.polling import wait_for

SECONDS = 60
#: Random bytes are not compressed, so they can be found in the files.
IMAGES = [random.Random(seed).randbytes(100_000) for seed in range(3)]
PAGES = [random.Random(seed).randbytes(2000) for seed in range(10, 70)]


def flip_bit(path, offset):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)


class Site:
    def __init__(self, nodes):
        self.nodes = nodes
        with self.open() as root:
            root.images = [Blob(each) for each in IMAGES]
            root.pages = [PersistentMapping(text=each) for each in PAGES]
        self.settle()

    @contextmanager
    def open(self):
        """Run a transaction of a new client, whose caches are empty."""
        with tempfile.TemporaryDirectory() as blobs:
            storage = ClientStorage(self.nodes.addresses, blob_dir=blobs, wait_timeout=SECONDS)
            with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
                yield connection.root

    def read_all(self):
        with self.open() as root:
            return [Path(each.committed()).read_bytes() for each in root.images], [p["text"] for p in root.pages]

    def commit(self):
        with self.open() as root:
            root.edits = getattr(root, "edits", 0) + 1

    def settle(self):
        """Wait until the running nodes have everything in their databases' files."""
        drivers = [node.driver for node in self.nodes.nodes.values()]
        for driver in drivers:
            self.nodes.run(driver.wait_applied(max(each.commit_index for each in drivers), SECONDS))
            self.nodes.run(driver.flush())

    def directory(self, number):
        return self.nodes.options[number].directory

    def database(self, number):
        return self.directory(number) / current_database(self.directory(number)).name

    def locate(self, number, content):
        files = sorted(self.database(number).iterdir(), key=lambda path: path.suffix == ".kept")  # tables first
        return next((path, at) for path in files if (at := path.read_bytes().find(content[500:532])) >= 0)

    def damage(self, number, content):
        """Flip a bit of `content`. Calling `flip_bit` with the result flips it back."""
        flip_bit(*(place := self.locate(number, content)))
        return place

    def status(self, number):
        async def ask():
            async with connect_admin(self.nodes.members[number]) as admin:
                return await admin.Status(pb.StatusRequest(), timeout=SECONDS)

        return self.nodes.run(ask())

    def verify(self, number):
        """Return the node's last report, with the problems of all reports."""
        with grpc.insecure_channel(self.nodes.members[number]) as channel:
            *earlier, last = create_admin_stub(channel).Verify(pb.VerifyRequest(), timeout=SECONDS)
        last.problems.extend(problem for each in earlier for problem in each.problems)
        return last

    def finding(self, number):
        return self.status(number).integrity.finding

    def wait_for_problem(self, number, text):
        wait_for(
            lambda: any(text in each for each in self.status(number).problems),
            f"node {number} to report: {text}",
            SECONDS,
        )

    def wait_until_intact(self, number):
        wait_for(lambda: not self.finding(number), f"node {number} to be intact", SECONDS)

    def restart(self, number):
        self.nodes.stop(number)
        self.nodes.start(number)
        self.nodes.wait_for_leader()

    def roles(self):
        """Return the leader, and then the other nodes."""
        leader = self.nodes.wait_for_leader()
        return leader, *(each for each in self.nodes.members if each != leader)
