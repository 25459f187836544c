"""Runs commands of the installed release, each in a forked process. It imports nothing from the tests.

An input line is the JSON of a directory, the command's arguments, and the number of copied transactions after
which to kill the command, or 0. The reply has the exit status, the output, the errors and the CPU seconds.
"""

import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import sys
import tempfile
from itertools import count, islice

import raftstorage.ops.cli  # noqa: F401 - the forks start faster
from raftstorage.client import ClientStorage
from raftstorage.ops import transfer
from ZODB.FileStorage import FileStorage


def kill_after(limit):
    copy, finish, numbers = ClientStorage.copyTransactionsFrom, FileStorage.tpc_finish, count(1)

    def copy_and_die(storage, other, **options):
        transactions = islice(other.iterator(), limit)
        other.iterator = lambda: transactions
        copy(storage, other, **options)
        signal.raise_signal(signal.SIGKILL)

    def finish_and_die(*arguments):
        finish(*arguments)
        if next(numbers) == limit:
            signal.raise_signal(signal.SIGKILL)

    ClientStorage.copyTransactionsFrom, FileStorage.tpc_finish = copy_and_die, finish_and_die


def serve():
    """Return only in a fork, which is then ready to run its command."""
    for line in sys.stdin:
        directory, arguments, limit = json.loads(line)
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            if not (pid := os.fork()):
                os.dup2(output.fileno(), 1)
                os.dup2(errors.fileno(), 2)
                os.chdir(directory)
                sys.argv[1:] = arguments
                if limit:
                    kill_after(limit)
                return
            _, status, usage = os.wait4(pid, 0)
            texts = [os.pread(each.fileno(), 1 << 24, 0).decode() for each in (output, errors)]
        print(json.dumps([os.waitstatus_to_exitcode(status), *texts, usage.ru_utime + usage.ru_stime]), flush=True)
    sys.exit()


if __name__ == "__main__":
    for module in pkgutil.iter_modules(transfer.__path__, f"{transfer.__name__}."):
        importlib.import_module(module.name)
    gc.freeze()
    serve()
    runpy.run_module("raftstorage", run_name="__main__")
