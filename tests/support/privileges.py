"""Makes file permissions apply to a child process, even if the tests run as root."""

import os

#: A prefix for a command.
UNPRIVILEGED = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []
