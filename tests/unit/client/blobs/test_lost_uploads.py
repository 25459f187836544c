"""A retry reuses the uploads of its lost attempt, if and only if their content is equal."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import ZODB
from persistent.mapping import PersistentMapping
from raftstorage.client import ClientStorage, QuotaExceeded
from raftstorage.client import open as open_database
from raftstorage.client.cluster.calls.blobs import discard_uploads
from raftstorage.client.cluster.catalog import Catalog
from raftstorage.client.storage import lost_uploads
from raftstorage.node.transactions.uploads import UploadScheduler
from raftstorage.proto import BLOB_CHUNK_BYTES
from ZODB.blob import Blob
from ZODB.POSException import ConflictError

pytestmark = pytest.mark.integration

SIZE = BLOB_CHUNK_BYTES + 1
FIRST, SECOND = b"1" * SIZE, b"2" * SIZE


class Site:
    def __init__(self, nodes, api, directory, name=""):
        self._location = f"{nodes.addresses}/{name}" if name else nodes.addresses
        self._directory = directory
        self._nodes = nodes
        # Without reservations, the rival can overtake every attempt.
        self.db = api(ClientStorage(self._location, blob_dir=directory / "own", reservations=False))
        self.uploads = set()  # the ids for which the node has received chunks
        with self.db.transaction() as connection:
            connection.root()["shared"] = PersistentMapping()

    def save(self, contents, *, loses=False):
        """Store one blob for each content, and return the number of uploads that this took."""
        before = len(self.uploads)
        try:
            with self.db.transaction() as connection:
                connection.root()["shared"]["files"] = [Blob(each) for each in contents]
                if loses:
                    with ThreadPoolExecutor(1) as rival:
                        rival.submit(self._overtake).result()
        except ConflictError:
            assert loses
        else:
            assert not loses and self._read_from_the_node() == contents
        return len(self.uploads) - before

    def _overtake(self):
        with self.db.transaction() as connection:
            connection.root()["shared"]["rival"] = object

    def _read_from_the_node(self):
        storage = ClientStorage(self._location, blob_dir=self._directory / "other")
        with closing(ZODB.DB(storage)) as db, db.transaction() as connection:
            contents = []
            for blob in connection.root()["shared"]["files"]:
                with blob.open() as file:
                    contents.append(file.read())
            return contents

    def has_unclaimed_uploads(self):
        return any(each.blobs.upload_bytes for each in self._nodes.nodes[1].driver.databases.engines.values())


@pytest.fixture(params=[ZODB.DB, open_database])
def site(request, shared_nodes, tmp_path, monkeypatch, wait_for):
    site, add_chunk = Site(shared_nodes, request.param, tmp_path), UploadScheduler.add_chunk
    monkeypatch.setattr(
        UploadScheduler, "add_chunk", lambda *args: (site.uploads.add(args[2].upload_id), add_chunk(*args))
    )
    with closing(site.db):
        yield site
    wait_for(lambda: not site.has_unclaimed_uploads(), "the removal of the unused uploads")


def test_attempts_upload_exactly_what_the_lost_attempt_lacks(site, rng):
    """The oracle is a multiset of the contents that the latest lost attempt had."""
    contents = [FIRST, SECOND, FIRST[:-1] + b"x", FIRST + b"longer"]
    kept = Counter()
    for _ in range(15):
        files, loses = rng.choices(contents, k=rng.randrange(1, 4)), rng.random() < 0.6
        assert site.save(files, loses=loses) == (Counter(files) - kept).total()
        kept = Counter(files if loses else ())


def test_a_retry_uploads_again_if_the_cluster_has_removed_the_upload(site, wait_for):
    site.save([FIRST], loses=True)
    discard_uploads(site.db.storage.cluster, list(site.uploads))
    wait_for(lambda: not site.has_unclaimed_uploads(), "the removal of the upload")
    assert site.save([FIRST]) == 1


def test_an_upload_is_removed_if_no_retry_follows(site, monkeypatch, wait_for):
    monkeypatch.setattr(lost_uploads, "RETENTION_SECONDS", -1)
    site.save([FIRST], loses=True)
    wait_for(lambda: not site.has_unclaimed_uploads(), "the removal of the upload")


def test_another_thread_leaves_the_upload_to_the_retry(site):
    site.save([FIRST], loses=True)
    with ThreadPoolExecutor(1) as other:
        assert other.submit(site.save, [FIRST]).result() == 1
    assert site.save([FIRST]) == 0


def test_a_kept_upload_yields_its_quota_to_another_thread(shared_nodes, tmp_path):
    catalog = Catalog([shared_nodes.addresses])
    catalog.create(["limited"])
    catalog.set_quota("limited", SIZE * 3 // 2)
    site = Site(shared_nodes, ZODB.DB, tmp_path, "limited")
    with closing(site.db), ThreadPoolExecutor(1) as other:
        site.save([FIRST], loses=True)
        other.submit(site.save, [SECOND]).result()
        with pytest.raises(QuotaExceeded):
            site.save([FIRST])


def test_a_kept_upload_yields_its_quota_to_another_client(shared_nodes, tmp_path):
    shared_nodes.wait_for_features()
    catalog = Catalog([shared_nodes.addresses])
    catalog.create(["tight"])
    catalog.set_quota("tight", SIZE * 3 // 2)
    loser, other = (Site(shared_nodes, ZODB.DB, tmp_path / name, "tight") for name in "ab")
    with closing(loser.db), closing(other.db):
        loser.save([FIRST], loses=True)
        loser.db.storage.cluster.read_point()  # follows the loser's notice on the same stream
        other.save([SECOND])
        with pytest.raises(QuotaExceeded):
            loser.save([FIRST])


def test_files_that_differ_after_the_first_read_are_not_equal(site, monkeypatch):
    monkeypatch.setattr(lost_uploads, "HASH_READ_BYTES", SIZE - 1)
    site.save([FIRST], loses=True)
    assert site.save([FIRST[:-1] + b"x"]) == 1
