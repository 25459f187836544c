"""In multiprocess mode, a port shows exactly the processes that name it as their `metrics_address`."""

import os
import subprocess
import sys
import urllib.request
from contextlib import ExitStack, suppress

import pytest
from raftstorage.ops.local import free_ports

pytestmark = pytest.mark.integration

#: Begins as many transactions as each line of its input says.
WORKER = """
import sys
from raftstorage.client import ClientStorage
from raftstorage.client.cluster import metrics
from raftstorage.client.storage import metrics_server
metrics.MAX_PUBLISH_DELAY_SECONDS = metrics_server.BIND_RETRY_SECONDS = 0.1
storage = ClientStorage(
    sys.argv[1], name="app", consistency="linearizable", wait_timeout=600, metrics_address=sys.argv[2]
)
for line in sys.stdin:
    for _ in range(int(line)):
        storage.sync()
    print(flush=True)
"""
BARRIERS = 'raftstorage_client_call_seconds_count{call="read_barrier",storage="app"}'
CUT_OFF, WAITING, LEADER = (
    f'raftstorage_client_{name}{{storage="app"}}' for name in ("cut_off", "calls_under_way", "leader")
)


def scrape(port, query=""):
    """Return the value of each series, or nothing if no process listens."""
    with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics{query}", timeout=60) as page:
        rows = [line.rsplit(" ", 1) for line in page.read().decode().splitlines() if not line.startswith("#")]
        assert len(rows) == len(dict(rows)), "a series occurs twice"
        return {series: float(value) for series, value in rows}
    return {}


@pytest.fixture
def start_worker(mock_cluster, tmp_path):
    def start(port, barriers, is_multiprocess=True):
        command = [sys.executable, "-c", WORKER, mock_cluster.addresses, f"127.0.0.1:{port}"]
        variables = os.environ | ({"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)} if is_multiprocess else {})
        worker = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        workers.callback(workers.enter_context(worker).kill)
        print(barriers - 1, file=worker.stdin, flush=True)  # opening the storage takes one barrier
        assert worker.stdout.readline()
        return worker

    with ExitStack() as workers:
        yield start


def test_workers_share_a_port_through_an_outage_and_a_kill(mock_cluster, start_worker, wait_for, capfd):
    def wait_for_values(expected):
        wait_for(lambda: scrape(port).items() >= expected.items(), str(expected), interval=0.1)

    (port,) = free_ports(1)
    holder, *_ = workers = [start_worker(port, count) for count in (1, 20, 300)]
    wait_for_values({BARRIERS: 321, CUT_OFF: 0, LEADER: 1})
    assert scrape(port, "?name[]=raftstorage_client_cut_off") == {CUT_OFF: 0}
    assert "serves no metrics" not in capfd.readouterr().err

    mock_cluster.call_loop([node.stop() for node in mock_cluster.nodes.values()])
    wait_for_values({CUT_OFF: 3})
    for worker in workers:
        print(1, file=worker.stdin, flush=True)
    wait_for_values({BARRIERS: 321, CUT_OFF: 3, WAITING: 3})
    holder.kill()
    wait_for_values({BARRIERS: 321, CUT_OFF: 2, WAITING: 2})


def test_processes_with_their_own_ports_keep_their_series(start_worker):
    def list_names(port):
        # The mock nodes can be late on a busy machine, which adds series.
        return {each for each in scrape(port) if "retries" not in each and "late_replicas" not in each}

    first, second, plain = ports = free_ports(3)
    start_worker(first, 1)
    start_worker(second, 20)
    start_worker(plain, 300, is_multiprocess=False)
    assert [scrape(port)[BARRIERS] for port in ports] == [1, 20, 300]
    assert list_names(first) == list_names(second) == list_names(plain)
