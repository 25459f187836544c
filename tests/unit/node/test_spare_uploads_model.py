"""The leader removes an upload only if it is spare, no vote names it, and another upload needs its quota.

The oracle is three sets of upload ids. All uploads have the same size, so it counts them instead of their bytes.
"""

from __future__ import annotations

from contextlib import closing

import pytest
from raftstorage.proto import storage_pb2 as pb

from tests.support.wire import WireSession, chunk, commit
from tests.unit.node.databases import Hosting

pytestmark = pytest.mark.integration

#: The quota's remainder is enough for the records and metadata of all steps.
QUOTA, UPLOAD_BYTES, CAPACITY = 1 << 20, 190_000, 5
UPLOADS = 3 * CAPACITY


class Run:
    def __init__(self, session, rng):
        self.session = session
        self.rng = rng
        self.chunks = []  # every upload that was accepted
        self.unused, self.spare, self.committed = set(), set(), {}
        self.votes = {}  # upload id -> the request

    def choose_upload(self):
        """Return any upload, with a preference for the unused ones."""
        unused = [each for each in self.chunks if each.upload_id in self.unused]
        return self.rng.choice([*unused, self.rng.choice(self.chunks)])

    def upload(self):
        if len(self.unused) + len(self.committed) == CAPACITY:
            self.unused -= self.spare
            self.spare.clear()
        is_full = len(self.unused) + len(self.committed) == CAPACITY
        request = chunk(self.rng.randbytes(UPLOAD_BYTES))
        assert self.session.call(blob_chunk=request).failure.over_quota == is_full
        if not is_full:
            self.chunks.append(request)
            self.unused.add(request.upload_id)

    def mark_spare(self):
        upload_id = self.choose_upload().upload_id
        self.session.call(discard_uploads=pb.DiscardUploads(upload_ids=[upload_id], is_spare=True))
        if upload_id not in self.votes:
            self.spare.add(upload_id)

    def vote(self):
        upload = self.choose_upload()
        if upload.upload_id in self.votes or upload.upload_id in self.committed:
            return
        blob = pb.Blob(upload_id=upload.upload_id, size=UPLOAD_BYTES, crc32c=upload.crc32c)
        record = pb.NewRecord(oid=self.find_oid(upload), base_serial=bytes(8), data=b"record", blob=blob)
        request = commit(records=[record])
        response = self.session.call(vote=request)
        self.spare.discard(upload.upload_id)
        if upload.upload_id in self.unused:
            assert not response.HasField("failure")
            self.votes[upload.upload_id] = request
        else:
            assert response.failure.reason == pb.NO_UPLOAD

    def end_vote(self):
        if not self.votes:
            return
        upload_id = self.rng.choice(list(self.votes))
        transaction = {"transaction_id": self.votes.pop(upload_id)["transaction_id"]}
        if len(self.committed) == CAPACITY - 2 or self.rng.random() < 0.7:
            self.session.call(abort=transaction)
            return
        response = self.session.call(finish=transaction)
        assert response.HasField("committed")
        self.committed[upload_id] = response.committed.tid
        self.unused.remove(upload_id)

    def find_oid(self, upload):
        return self.chunks.index(upload).to_bytes(8)

    def check(self):
        assert self.session.call(commit=commit()).committed.tid  # the earlier entries are now applied
        for upload in self.chunks:
            if tid := self.committed.get(upload.upload_id):
                load = pb.LoadBlob(oid=self.find_oid(upload), serial=tid, at_least=tid)
                assert self.session.call(load_blob=load).blob_data.data == upload.data
            else:
                stored = self.session.call(blob_chunk=pb.BlobChunk(upload_id=upload.upload_id)).blob_stored.size
                assert stored == (UPLOAD_BYTES if upload.upload_id in self.unused else 0)


@pytest.mark.parametrize("number", range(2))
def test_uploads_match_a_model(shared_nodes, rng, number):
    name = f"shop-{number}"
    with Hosting(shared_nodes) as hosting:
        hosting.catalog.create([name], quota=QUOTA)
        with closing(WireSession(hosting.channel(), name)) as session:
            run = Run(session, rng)
            run.upload()
            while len(run.chunks) < UPLOADS:
                rng.choice([run.upload, run.mark_spare, run.vote, run.end_vote])()
                run.check()
