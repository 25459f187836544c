"""Years of a site's life in minutes: `python -m tests.campaigns.life [--days 3] [--samples FILE]`. Requires Linux.

Three nodes with TLS hold a database of constant size, with an encrypted backup in a mock bucket. Each step
commits, changes the leader, lets days pass, packs and prunes. Node 1, a client and the backup job run throughout.

The run fails unless the log has reached its limit, every measure levels off, and the backup restores the latest
state and each kept month. That takes over 300 steps. Their measures are printed, and saved in `build/life.jsonl`,
which `python -m tests.campaigns.life.verdict` can judge again.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="life-") as home:
        # The mock clock must be in place before anything imports `time.time`, so the run needs a new process.
        (clock := Path(home, "clock")).write_bytes(bytes(8))
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "RAFTSTORAGE_"))
        }
        environment |= {"LIFE_CLOCK": str(clock), "PYTHONPATH": str(Path(__file__).with_name("clock"))}
        (temporary := Path(home, "tmp")).mkdir()
        environment["TMPDIR"] = str(temporary)  # under the mock clock, other programs' uploads look abandoned
        command = [sys.executable, "-m", "tests.campaigns.life.campaign", home, *sys.argv[1:]]
        sys.exit(subprocess.call(command, env=environment))
