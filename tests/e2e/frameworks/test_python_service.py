"""The applications of docs/guide/python-service.md pass the page's test, and its outbox loses no job.

`python -m tests.campaigns.service` runs them on a cluster, with PostgreSQL.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.manual import DOCS, read_blocks

pytestmark = pytest.mark.integration

PAGE, OUTBOX = "guide/python-service.md", DOCS / "examples/outbox.py"
FAILURE_TESTS = """

import pytest
from raftstorage.client import ClientDisconnected, ClientStorage, CommitOutcomeUnknown, ConflictError


@pytest.mark.parametrize(
    ("error", "expected"),
    [(ConflictError(), 3), (ClientDisconnected("a mock"), 3), (CommitOutcomeUnknown("a mock"), 1)],
)
def test_a_failed_commit_is_retried_only_if_it_saved_nothing(raftstorage_uri, monkeypatch, error, expected):
    attempts = []

    def fail(storage, transaction):
        attempts.append(transaction)
        raise error

    client = Client(shop.create_app(raftstorage_uri))
    monkeypatch.setattr(ClientStorage, "tpc_vote", fail)
    client.put_json("/orders/1", {"item": "tea"}, status=503)
    assert len(attempts) == expected


def test_an_order_that_would_block_the_queue_is_refused(raftstorage_uri, raftstorage_zodb):
    client = Client(shop.create_app(raftstorage_uri))
    for item in (None, {}, chr(0), chr(0xD800)):
        client.put_json("/orders/1", {"item": item}, status=400)
    client.put_json("/orders/" + "1" * 9000, {"item": "tea"}, status=400)
    assert not outbox.process_jobs(raftstorage_zodb, print)


def test_a_failed_job_stays_queued(raftstorage_zodb):
    outbox.run(raftstorage_zodb, outbox.place_order, "1", "tea")
    with pytest.raises(ZeroDivisionError):
        outbox.process_jobs(raftstorage_zodb, lambda jobs: 1 / 0)
    assert [outbox.process_jobs(raftstorage_zodb, print) for _ in range(2)] == [1, 0]
"""
#: Gives FastAPI's client the one method of WebTest that the tests use, and tests the page's warning.
FASTAPI_TESTS = """
import json

from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient


class Client(TestClient):
    def put_json(self, path, body, status):
        response = self.put(path, content=json.dumps(body), headers={"Content-Type": "application/json"})
        assert response.status_code == status


@pytest.mark.parametrize(("scope", "status"), [(None, 204), ("function", 500)])
def test_a_dependency_commits_after_the_response(scope, status):
    def fail_to_commit():
        yield
        raise ConflictError

    app = FastAPI()
    app.put("/", status_code=204, dependencies=[Depends(fail_to_commit, scope=scope)])(lambda: None)
    Client(app, raise_server_exceptions=False).put_json("/", {}, status)
"""


@pytest.mark.parametrize(
    ("framework", "module"), [("Pyramid", "pyramid_zodbconn"), ("Flask", "flask"), ("FastAPI", "fastapi")]
)
def test_the_application_passes_its_tests(tmp_path: Path, framework: str, module: str) -> None:
    pytest.importorskip(module)
    shutil.copy(OUTBOX, tmp_path)
    (tmp_path / "shop.py").write_text(*read_blocks(PAGE, framework, "python"))
    (test,) = read_blocks(PAGE, "Test the service", "python")
    more_tests, count = (FASTAPI_TESTS, 8) if framework == "FastAPI" else ("", 6)
    (tmp_path / "test_shop.py").write_text(test + FAILURE_TESTS + more_tests)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:hypothesispytest"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=environment)
    assert f"{count} passed" in done.stdout and done.returncode == 0, done.stdout


def test_the_page_quotes_the_example() -> None:
    (excerpt,) = read_blocks(PAGE, "Send mail and write SQL through an outbox", "python")
    assert textwrap.indent(excerpt, "    ") in OUTBOX.read_text()
