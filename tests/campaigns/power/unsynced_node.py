"""The control: a node whose log stops syncing once the file TRIGGER exists. Usage: `TRIGGER NODE_ARGUMENT...`

The earlier appends are synced, so the node starts again after a cut, and only the check can notice the loss.
"""

import sys
from pathlib import Path
from unittest import mock

from raftstorage.node.main import main
from raftstorage.node.wal.segment import Segment


def remove_sync(trigger):
    real_append = Segment.append

    def append(segment, *arguments, **options):
        files = segment._files
        if trigger.exists():
            segment._files = mock.Mock(wraps=files, sync=mock.Mock(), begin_sync=mock.Mock())
        try:
            real_append(segment, *arguments, **options)
        finally:
            segment._files = files

    Segment.append = append


if __name__ == "__main__":
    remove_sync(Path(sys.argv[1]))
    sys.exit(main(sys.argv[2:]))
