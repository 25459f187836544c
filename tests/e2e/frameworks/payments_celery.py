"""The Celery application for `payments`. It uses a directory as its broker."""

from __future__ import annotations

import os
from pathlib import Path

from celery import Celery

from tests.e2e.frameworks import payments

_folder = os.environ["CELERY_FOLDER"]
app = Celery("payments", broker="filesystem://", backend=f"file://{_folder}")
# The transport creates its files before it writes them, and a reader fails on an empty file. So each process has
# its own control files, and `request_payment` moves a message into the queue once it is complete.
_outbox = Path(_folder, f"outbox-{os.getpid()}")
_outbox.mkdir()
app.conf.broker_transport_options = {
    "data_folder_in": _folder,
    "data_folder_out": str(_outbox),
    "control_folder": f"{_folder}/control-{os.getpid()}",
    "polling_interval": 0.02,
}


@app.task  # type: ignore[untyped-decorator]
def pay() -> str:
    return payments.pay()


def request_payment() -> str:
    """Have a worker make a payment, and return the result."""
    result = pay.delay()
    for message in _outbox.iterdir():
        message.rename(Path(_folder, message.name))
    return str(result.get(timeout=90, interval=0.02))
