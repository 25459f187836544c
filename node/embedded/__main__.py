"""`python -m raftstorage.node.embedded DIR ...`: see `directory_server`."""

import os
import sys

# First of all, while there is one thread: the application must not have a child that it did not start.
if os.fork():
    os._exit(0)
# Else it would keep what the application has left open, such as a web server's port.
os.closerange(3, os.sysconf("SC_OPEN_MAX"))
os.chdir("/")
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

from raftstorage.node.embedded.directory_server import main  # noqa: E402

main(sys.argv[1:])
