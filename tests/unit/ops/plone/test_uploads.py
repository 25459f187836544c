"""The filter for resumable uploads, on a mock of plone.restapi. `tests.campaigns.plone.agency` uses real Plone."""

from __future__ import annotations

import inspect
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from raftstorage.ops.plone import uploads


@pytest.fixture
def upload_class(tmp_path, monkeypatch):
    class MockUpload:
        """Has its first part. Like Plone's class, it appends to its file, and creates that if it is missing."""

        uid, finished = "1", False
        filepath, description = tmp_path / "upload", tmp_path / "upload.json"

        def metadata(self):
            return json.loads(self.description.read_text()) if self.description.exists() else {}

        def write(self, data):
            with self.filepath.open("ab") as file:
                file.write(data)
            self.finished = data == b"last"

        def cleanup(self):
            self.filepath.unlink(missing_ok=True)
            self.description.unlink(missing_ok=True)

    MockUpload.filepath.write_bytes(b"first ")
    MockUpload.description.write_text('{"length": 10}')
    monkeypatch.setitem(sys.modules, "plone.restapi.services.content.tus", SimpleNamespace(TUSUpload=MockUpload))
    monkeypatch.setattr(
        uploads, "TESTED_FINGERPRINTS", {uploads.compute_fingerprint(inspect.getsource(MockUpload))}
    )
    return MockUpload


def send_last_part(upload_class, outcomes):
    """Run a mock of Zope with one attempt for each outcome. Return the stored bytes, or the status."""

    def publish(environ, start_response):
        for outcome in outcomes:
            upload = upload_class()
            if not upload.metadata():
                return 404
            upload.write(b"last")
            assert upload.finished and upload.metadata()
            if outcome == "rejected":
                return 400
            blob = upload.filepath.rename(upload.filepath.with_name("blob"))
            if outcome == "rewritten":
                blob.write_bytes(b"rotated")
            stored = blob.read_bytes()
            blob.unlink()
            if outcome != "early conflict":
                upload.cleanup()
            if outcome == "stored":
                return stored
        return 409

    return uploads.make_filter(publish, {})({}, None)


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        (["stored"], b"first last"),
        (["conflict", "early conflict", "stored"], b"first last"),
        (["conflict", "conflict"], 409),
        (["rejected"], 400),
        (["conflict", "rejected"], 400),
        (["rewritten", "stored"], 404),
    ],
)
def test_a_retry_has_all_parts_and_no_file_stays(upload_class, tmp_path, outcomes, expected):
    assert send_last_part(upload_class, outcomes) == expected
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("lacks", ["hard links", "tested code", "plone.restapi"])
@pytest.mark.parametrize(("outcomes", "expected"), [(["stored"], b"first last"), (["conflict", "stored"], 404)])
def test_uploads_otherwise_behave_as_without_the_filter(upload_class, monkeypatch, lacks, outcomes, expected):
    def refuse(*_):
        raise PermissionError

    if lacks == "hard links":
        monkeypatch.setattr(os, "link", refuse)
    elif lacks == "tested code":
        monkeypatch.setattr(uploads, "TESTED_FINGERPRINTS", {uploads.compute_fingerprint("class Other: ...")})
    else:
        monkeypatch.setitem(sys.modules, "plone.restapi.services.content.tus", None)
    assert send_last_part(upload_class, outcomes) == expected
    assert list(Path(upload_class.filepath).parent.iterdir()) == []


def test_a_photo_that_an_attempt_has_rotated_is_stored_as_uploaded(upload_class):
    upload_class.filepath.write_bytes(b"\xff\xd8 ")
    assert send_last_part(upload_class, ["rewritten", "rewritten", "stored"]) == b"\xff\xd8 last"


def test_an_unfinished_upload_stays(upload_class):
    uploads.make_filter(lambda *_: upload_class().write(b"more"), {})({}, None)
    assert upload_class.filepath.read_bytes() == b"first more"


def test_only_a_change_of_behaviour_makes_code_untested():
    tested = uploads.compute_fingerprint("class Upload:\n  def write(self): return open(self.path, 'ab')")
    reformatted = '''
        class Upload:
            """An upload."""

            def write(self):  # appends
                """Open the file."""
                return open(
                    self.path, "ab",
                )
    '''
    assert uploads.compute_fingerprint(reformatted) == tested
    assert uploads.compute_fingerprint(reformatted.replace('"ab"', '"wb"')) != tested
