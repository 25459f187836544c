"""What the ownership checks conclude from a store's records, and what they write. The cluster is a mock."""

import json
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from raftstorage.ops.offloading.cluster import Epoch
from raftstorage.ops.offloading.errors import Halted, OffloadError
from raftstorage.ops.offloading.ownership import COMPLETED_SUFFIX, Owner, Ownership
from raftstorage.proto import storage_pb2 as pb
from raftstorage.proto.offloading import HALT_KEY, encode_token, epoch_key, owner_key
from raftstorage.proto.stores.directory import DirectoryStore

TOKEN = b"T" * 16
OWN, FOREIGN = encode_token(TOKEN), encode_token(b"F" * 16)


class Rig:
    """A cluster in `epoch`, and a store with these owners and these contents of epochs."""

    def __init__(self, path, epoch, epochs, owners=("own",), others=()):
        self.path, self.store = path, DirectoryStore(path)
        self.reply = pb.OffloadReply(
            timeline_id="own", past_timeline_ids=["ancestor"], state={"epoch": epoch, "token": TOKEN}
        )
        self.cluster = Mock(confirm=Mock(return_value=self.reply), query=lambda: self.reply, begin=self._begin)
        self.ownership = Ownership(self.cluster, self.store)
        files = {epoch_key(number): content for number, content in epochs.items()} | dict.fromkeys(others, b"x")
        for number, timeline_id in enumerate(owners, 1):
            files[owner_key(number)] = json.dumps({"history": timeline_id, "first_epoch": 1}).encode()
        for name, content in files.items():
            (path / name).parent.mkdir(exist_ok=True)
            (path / name).write_bytes(content)
        self._before = self._list_files()

    def _begin(self, number, location):
        self.reply.state.epoch = number
        return Epoch.of(self.reply.state)

    def _list_files(self):
        return {str(each.relative_to(self.path)) for each in self.path.rglob("*") if each.is_file()}

    def list_new_files(self):
        return self._list_files() - self._before


@pytest.mark.parametrize(
    ("epoch", "epochs", "created"),
    [
        (0, {}, []),
        (1, {}, [1]),
        (2, {1: FOREIGN}, [2]),
        (4, {1: FOREIGN}, [2, 3, 4]),
        (4, {}, [4]),
        (2, {2: OWN}, []),
    ],
)
def test_a_check_completes_the_logged_epoch_without_a_gap(tmp_path, epoch, epochs, created):
    rig = Rig(tmp_path, epoch, epochs)
    assert rig.ownership.check(dry_run=True)[0].number == epoch and not rig.list_new_files()
    assert rig.ownership.check() == (Epoch(epoch, TOKEN), Owner("own", 1))
    assert rig.list_new_files() == set(map(epoch_key, created))
    assert all(rig.store.read(name, 0, 100) == OWN + COMPLETED_SUFFIX for name in rig.list_new_files())
    assert rig.ownership.has_token(Epoch(epoch, TOKEN)) == (epoch in epochs)


@pytest.mark.parametrize(
    ("owners", "others", "message", "is_vetoed"),
    [
        (["stranger"], [], "belongs to another cluster", False),
        (["stranger", "ancestor"], [], "restored or recovered", False),
        (["own", "copy"], [], "halted: timeline copy has adopted", True),
        (["own"], [HALT_KEY], "halted: x", False),
        ([], ["notes"], "contains other files", False),
        ([], ["sweeps/1"], "no owner, but is not empty", False),
    ],
)
def test_a_refusal_writes_at_most_a_veto(tmp_path, owners, others, message, is_vetoed):
    rig = Rig(tmp_path, 0, {}, owners, others)
    for dry_run in (True, False):
        with pytest.raises(OffloadError, match=message):
            rig.ownership.check(dry_run=dry_run)
        assert rig.list_new_files() == ({HALT_KEY} if is_vetoed and not dry_run else set())
        assert rig.cluster.report_halt.called == ("halted" in message and not dry_run)


def test_an_empty_store_is_claimed_from_the_first_epoch(tmp_path):
    rig = Rig(tmp_path, 0, {}, [], [".keep", "lost+found/file"])
    assert rig.ownership.check(dry_run=True)[1] == Owner("own", 1) and not rig.list_new_files()
    assert rig.ownership.begin_epoch().number == 1
    assert rig.ownership.owners() == [Owner("own", 1)] and rig.list_new_files() == {owner_key(1), epoch_key(1)}


def test_an_epoch_that_this_cluster_began_during_a_check_is_not_vetoed(tmp_path):
    rig = Rig(tmp_path, 2, {1: OWN, 2: OWN})
    rig.cluster.confirm.side_effect = [pb.OffloadReply(timeline_id="own", state={"epoch": 1, "token": TOKEN})] + [
        rig.reply
    ] * 2
    assert rig.ownership.check()[0].number == 2 and not rig.list_new_files()


@pytest.mark.parametrize(("content", "begun"), [(OWN, 1), (OWN + COMPLETED_SUFFIX, 2), (FOREIGN, None)])
def test_an_offloader_uses_only_an_epoch_whose_object_it_has_created(tmp_path, content, begun):
    def begin(number, location):
        if number == 1:
            rig.store.create(epoch_key(1), content)
        return rig._begin(number, location)

    rig = Rig(tmp_path, 0, {})
    rig.cluster.begin = begin
    with nullcontext() if begun else pytest.raises(Halted):
        assert rig.ownership.begin_epoch().number == begun


@pytest.mark.parametrize(
    ("epoch", "epochs", "owners", "others", "numbers"),
    [
        (2, {1: FOREIGN}, ["ancestor"], [HALT_KEY], [1, 2, 3]),
        (1, {1: OWN, 5: FOREIGN}, ["own", "copy"], [], [1, 5, 6]),
        (1, {1: OWN + COMPLETED_SUFFIX}, [], [], [1, 2]),
        (3, {}, [], [], [3, 4]),
        (1, {1: OWN}, [], ["notes"], None),
        (1, {1: OWN}, ["stranger"], [], None),
    ],
)
def test_an_adoption_begins_an_epoch_after_all_others(tmp_path, epoch, epochs, owners, others, numbers):
    rig = Rig(tmp_path, epoch, epochs, owners, others)
    rig.store.remove = Mock(wraps=rig.store.remove)
    with nullcontext() if numbers else pytest.raises(OffloadError):
        assert (rig.ownership.adopt(), Owner("own", numbers[-1])) == rig.ownership.check()
        assert [file.name for file in rig.store.files("epochs/")] == list(map(epoch_key, numbers))
    assert bool(rig.list_new_files()) == bool(numbers) and rig.store.remove.called == (HALT_KEY in others)
