"""The records of the chart's longest drill fit into its pod. The release and the clock are mocks."""

from unittest.mock import MagicMock

from raftstorage.ops.drills import reader, runner, writer
from raftstorage.ops.drills.results import Limits
from raftstorage.ops.drills.scenarios import DRILLS
from raftstorage.ops.drills.session import Load

#: Upper bounds for a session's memory during its final check.
COMMIT_BYTES, READ_BYTES = 900, 600


class MockClock:
    now = 0.0

    def monotonic(self):
        return self.now


def test_23_hours_of_lose_disk_take_half_of_the_pods_memory(monkeypatch):
    """The other half is for the eight processes themselves."""

    def count_transactions(first_pause):
        monkeypatch.setattr(writer, "time", clock := MockClock())
        pauses, count = writer.generate_pauses(first_pause, load.final_pause_seconds), 0
        while clock.now < 23 * 3600:
            clock.now, count = clock.now + next(pauses), count + 1
        return count

    drill = next(each for each in DRILLS if each.name == "lose-disk")
    for name in ("from_pod", "Release", "choose_victims", "run"):
        monkeypatch.setattr(runner, name, MagicMock(faults={drill.fault}))
    runner.run_on_release(drill, Load(), Limits(), print, "kubernetes:db/demo", None, None)
    load = runner.run.call_args.args[2]
    commits = load.writers * count_transactions(load.pause_seconds)
    reads = (load.readers + 2) * count_transactions(reader.PAUSE_SECONDS)
    assert commits * COMMIT_BYTES + reads * READ_BYTES < 512 << 20
