"""Turns records into classes, references and JSON. No record can stop the process that calls it."""

from __future__ import annotations

import pickle
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import IO, NamedTuple, cast

from raftstorage.ops.child import spawn_module
from raftstorage.ops.mirror import codec_process
from raftstorage.ops.mirror.codec_process import HEADER, MAX_RECORD_SECONDS
from raftstorage.ops.output.errors import CommandError
from raftstorage.proto.records import may_have_references, record_class, references, unwrap


class CodecChanged(Exception):
    """Another release of the codec or of its rules was installed while a Decoder was in use."""


class Content(NamedTuple):
    """What a record holds. `error` says what `state` lacks, why it is None, or why the references are unknown."""

    class_name: str | None
    references: set[bytes]
    state: str | None
    error: str | None


class _CodecProcess:
    """A running `codec_process`. Its methods raise EOFError or BrokenPipeError if the process has ended."""

    def __init__(self) -> None:
        pipe = subprocess.PIPE
        self._process = spawn_module(codec_process.__name__, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL)
        self._requests = cast(IO[bytes], self._process.stdin)
        self._responses = cast(IO[bytes], self._process.stdout)
        try:
            self.release, _ = self.receive()
        except EOFError:
            self.stop()
            raise CommandError(
                f"cannot start the process that makes the JSON. `python -m {codec_process.__name__}` shows why"
            ) from None

    def send(self, records: Sequence[bytes]) -> None:
        pickle.dump(records, self._requests)
        self._requests.flush()

    def receive(self) -> tuple[str, str]:
        """Return the text and the problem of the next frame."""
        text_size, problem_size = HEADER.unpack(self._read(HEADER.size))
        return self._read(text_size).decode(), self._read(problem_size).decode()

    def _read(self, size: int) -> bytes:
        data = self._responses.read(size)
        if len(data) < size:
            raise EOFError
        return data

    def stop(self) -> int:
        """End the process, and return its exit status."""
        self._process.kill()
        self._responses.close()
        with suppress(BrokenPipeError):
            self._requests.close()
        return self._process.wait()


class Decoder:
    """Decodes records. The JSON is made in a child process, while this process scans the references."""

    def __init__(self) -> None:
        self._child: _CodecProcess | None = _CodecProcess()
        #: Decoders with the same release make the same JSON.
        self.release = self._child.release

    def decode(self, records: Sequence[bytes]) -> Iterator[Content]:
        """Yield each record's content. A caller that stops early must call `close`."""
        for record, (state, error) in zip(records, self._convert(records), strict=True):
            try:
                data = unwrap(record)
                oids = set(references(data)) if may_have_references(data) or not state else set()
            except ValueError as problem:
                oids = set()
                error = f"its references are unknown: {problem}"
            found = record_class(record)
            yield Content(found and found.dotted_name, oids, state or None, error or None)

    def _convert(self, records: Sequence[bytes]) -> Iterator[tuple[str, str]]:
        """Yield the child's responses. A record is blamed only if it is the first that a new child gets."""
        done = 0
        while done < len(records):
            first_of_new_child = done if self._child is None else None
            self._child = self._child or _CodecProcess()
            if self._child.release != self.release:
                raise CodecChanged(f"{self._child.release} has replaced {self.release}")
            try:
                self._child.send(records[done:])
                while done < len(records):
                    yield self._child.receive()
                    done += 1
            except (EOFError, BrokenPipeError):
                status = self._child.stop()
                self._child = None
                if done == first_of_new_child:
                    yield "", _explain_exit(status)
                    done += 1

    def close(self) -> None:
        """Stop the child. The next call starts another."""
        if self._child is not None:
            self._child.stop()
            self._child = None


def _explain_exit(status: int) -> str:
    if status == -signal.SIGALRM:
        return f"its conversion took more than {MAX_RECORD_SECONDS} s"
    return f"its conversion ran out of memory or crashed (exit status {status})"
