"""The node's side of `raftstorage erase`.

A run first *holds* every member, with a call that stays open. A node serves only the run that holds it, and
accepts the next run only when the work of the last has ended. So two runs never work on different nodes together.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress

import grpc
from raftstorage.node.datadir.old_copies import has_test_restore
from raftstorage.node.engine.engine import Engine
from raftstorage.node.engine.types import Z64, ErasureStep, OperationInterrupted
from raftstorage.node.integrity.checks import CheckFailed
from raftstorage.node.pack.kept_garbage import find_possible_reason
from raftstorage.node.replica.driver import LeadershipLost
from raftstorage.node.replica.erasure import POLL_SECONDS, Eraser, ErasureParts, NotErased
from raftstorage.node.service.admin.errors import AdminError
from raftstorage.node.service.admin.verifier import REPORT_SECONDS, Verifier
from raftstorage.proto import admin_pb2 as pb

log = logging.getLogger(__name__)

#: How long a run waits for the node to notice that the command of the previous run has exited.
HOLD_TIMEOUT_SECONDS = 2.0
MAX_WAIT_SECONDS = 7 * 86_400
PACKS_PHASE, VERIFY_PHASE, FILES_PHASE = "waiting for packs", "verifying", "checking files"

Reports = AsyncGenerator[pb.EraseReport, None]


class ErasureService:
    """Serves the Erase calls of one node. Use it from the event loop."""

    def __init__(self, parts: ErasureParts) -> None:
        self._parts = parts
        self._run: _Run | None = None

    def serve(self, request: pb.EraseRequest) -> Reports:
        """Return the reports of a call. Reading them raises AdminError."""
        return self._hold(request) if request.action == pb.EraseRequest.BEGIN else self._work(request)

    async def _hold(self, request: pb.EraseRequest) -> Reports:
        if not (request.run_id and 0 < request.wait_seconds <= MAX_WAIT_SECONDS):
            raise AdminError(
                grpc.StatusCode.INVALID_ARGUMENT, "the run needs an id, and a timeout of up to a week"
            )
        deadline = time.monotonic() + HOLD_TIMEOUT_SECONDS
        while self._run is not None and (self._run.is_held or self._run.is_working):
            if self._run.is_held and time.monotonic() > deadline:
                raise AdminError(grpc.StatusCode.ABORTED, "another erasure is running")
            yield pb.EraseReport()
            await asyncio.sleep(POLL_SECONDS)
        self._run = run = _Run(self._parts, request)
        try:
            async with aclosing(self._work(request)) as reports:
                async for report in reports:
                    yield report
            while True:
                await asyncio.sleep(REPORT_SECONDS)
                yield pb.EraseReport()
        finally:
            run.release()

    async def _work(self, request: pb.EraseRequest) -> Reports:
        run = self._run
        if run is None or run.id != request.run_id or not run.is_held:
            raise _refuse("it has restarted, or has lost its connection to this command. Erase again")
        if run.is_working:
            raise _refuse("it is still working on an earlier request. Erase again")
        task = run.start(request)
        try:
            while not (await asyncio.wait([task], timeout=REPORT_SECONDS))[0]:
                yield pb.EraseReport(phase=run.step.phase, completed=run.step.done, total=run.step.total)
            if task.cancelled():
                raise _refuse("it has lost its connection to this command. Erase again")
            yield task.result()
        except NotErased as error:
            log.warning("cannot erase on this node: %s", error)
            raise _refuse(str(error)) from None
        finally:
            task.cancel()
            await asyncio.wait([task])


class _Run:
    """What a node knows about one run of the command.

    Attributes:
        is_held: Whether the run's first call is still open.
        step: The progress of the current action.
    """

    def __init__(self, parts: ErasureParts, request: pb.EraseRequest) -> None:
        self.id = request.run_id
        self.is_held = True
        self.step = ErasureStep("")
        self._parts = parts
        self._databases = parts.driver.databases
        self._wait_seconds = request.wait_seconds
        self._eraser = Eraser(parts, request.wait_seconds, self._record_step)
        self._task: asyncio.Task[pb.EraseReport] | None = None
        self._started_at = time.time()
        self._pack_deadline = time.monotonic() + request.wait_seconds
        # The name and the pack tid of each database whose earlier pack is unfinished, by number.
        self._unfinished: dict[int, tuple[str, bytes]] = {}
        self._kept: dict[str, str] = {}  # The code of each finished pack's `KeepReason`, by database name.
        self._uploading: list[str] = []  # The databases with uncommitted data from before the run.
        self._has_begun_rewriting = False

    @property
    def is_working(self) -> bool:
        return self._task is not None and not self._task.done()

    def start(self, request: pb.EraseRequest) -> asyncio.Task[pb.EraseReport]:
        self.step = ErasureStep("")
        self._task = asyncio.create_task(self._perform(request), name="raftstorage-erasure")
        return self._task

    def release(self) -> None:
        self.is_held = False
        if self._task is not None:
            self._task.cancel()

    def _record_step(self, step: ErasureStep) -> None:
        self.step = step

    async def _perform(self, request: pb.EraseRequest) -> pb.EraseReport:
        digests: list[pb.DatabaseDigest] = []
        match request.action:
            case pb.EraseRequest.BEGIN:
                await self._list_earlier_packs()
            case pb.EraseRequest.INSPECT:
                await self._eraser.inspect()
            case pb.EraseRequest.VERIFY:
                await self._wait_for_packs()
                if not self._has_begun_rewriting:
                    await self._eraser.require_space()
                digests = await self._verify(request.tids)
            case pb.EraseRequest.REWRITE:
                await self._wait_for_packs()
                self._update_uploads()
                self._has_begun_rewriting = True
                await self._eraser.rewrite()
                log.info("erased the data that packs and drops had removed")
            case _:
                raise AdminError(grpc.StatusCode.INVALID_ARGUMENT, "the request has no known action")
        report = self._build_report()
        report.digests.extend(digests)
        report.has_test_restore = await self._parts.in_thread(lambda: has_test_restore(self._parts.directory))
        return report

    def _build_report(self) -> pb.EraseReport:
        report = pb.EraseReport(done=True, is_erased=self._eraser.is_erased)
        self._update_packs()
        report.kept_garbage.update(self._kept)
        self._update_uploads()
        report.unfinished_uploads.extend(self._uploading)
        for number, (name, tid) in self._unfinished.items():
            packed = self._databases.engines.get(number)
            report.unfinished_packs[name] = packed is not None and _waits_for_subscriber(packed, tid)
        return report

    def _update_uploads(self) -> None:
        """Record which databases have uncommitted data. The rewriting may copy it even if it expires meanwhile."""
        if self._has_begun_rewriting:
            return
        self._uploading = [
            self._databases.catalog.rows[number].name
            for number, engine in self._databases.engines.items()
            if engine.fragments.has_orphans or engine.blobs.has_stale_uploads(int(self._started_at * 1000))
        ]

    # ---- earlier packs -------------------------------------------------------------------------------

    async def _list_earlier_packs(self) -> None:
        try:
            await self._parts.driver.read_barrier(self._wait_seconds)
        except (LeadershipLost, TimeoutError):
            raise NotErased(
                "it cannot confirm with a leader that it has all packs and drops. Run `raftstorage status`"
            ) from None
        self._eraser.begin()
        for number, engine in self._databases.engines.items():
            waiting = engine.subscriptions.waiting_pack
            tid = engine.pack.tid if waiting is None else max(waiting.tid, engine.pack.tid)
            self._unfinished[number] = self._databases.catalog.rows[number].name, tid

    def _update_packs(self) -> None:
        """Record which earlier packs have finished. Whatever finishes during the rewriting is too late."""
        if self._has_begun_rewriting:
            return
        for number, (name, tid) in list(self._unfinished.items()):
            engine = self._databases.engines.get(number)
            if engine is None:
                del self._unfinished[number]
            elif not (engine.packs.is_removing or _waits_for_subscriber(engine, tid)):
                del self._unfinished[number]
                if reason := find_possible_reason(engine, self._databases):
                    self._kept[name] = reason.code

    async def _wait_for_packs(self) -> None:
        """Wait for the earlier packs, but only at the start of the run, so that none holds up other databases."""
        self.step = ErasureStep(PACKS_PHASE)
        self._update_packs()
        while self._unfinished and not self._has_begun_rewriting and time.monotonic() < self._pack_deadline:
            await asyncio.sleep(POLL_SECONDS)
            self._update_packs()

    # ---- verification --------------------------------------------------------------------------------

    async def _verify(self, tids: Mapping[int, bytes]) -> list[pb.DatabaseDigest]:
        """Verify each database, and the files on disk. Raises NotErased at the first finding.

        A database that is being packed cannot be read as of one transaction. The thorough check of the files reads
        a copy instead. An embedded node has no such check, and waits for the pack.
        """
        check_files, digests, is_complete = self._parts.check_files, [], True
        engines = list(self._databases.engines.items())
        for done, (number, engine) in enumerate(engines):
            self.step = ErasureStep(VERIFY_PHASE, done, len(engines))
            deadline = time.monotonic() + self._wait_seconds
            while (digest := await self._verify_database(engine, tids.get(number, Z64))) is None:
                if check_files is not None:
                    is_complete = False
                    break
                if time.monotonic() > deadline:
                    raise NotErased("it cannot verify its data during a pack. Erase again after the pack")
                await asyncio.sleep(POLL_SECONDS)
            else:
                digest.number = number
                digests.append(digest)
        if check_files is not None:
            self.step = ErasureStep(FILES_PHASE)
            try:
                finding = await check_files(not is_complete)
            except CheckFailed as error:
                raise NotErased(
                    f"it cannot check its files: {error}. Remove that cause, and erase again"
                ) from None
            if finding:
                raise _describe_finding(finding)
        return digests

    async def _verify_database(self, engine: Engine, tid: bytes) -> pb.DatabaseDigest | None:
        """Return the digest as of `tid`, or of the latest pack. Return None if a pack or a drop interferes."""
        with suppress(OperationInterrupted):
            pack = engine.pack
            request = pb.VerifyRequest(tid=max(tid, pack.tid))
            try:
                async with aclosing(Verifier().reports(engine, request)) as reports:
                    async for report in reports:
                        if report.problems:
                            raise _describe_finding(report.problems[0])
            except AdminError as error:
                if error.code is grpc.StatusCode.UNAVAILABLE:
                    return None
                raise NotErased(str(error)) from None
            return pb.DatabaseDigest(state=report.tid + pack.version, digest=report.digest)
        return None


def _waits_for_subscriber(engine: Engine, tid: bytes) -> bool:
    """Return whether a part of the pack to `tid` is deferred."""
    waiting = engine.subscriptions.waiting_pack
    return waiting is not None and (waiting.tid <= tid or engine.pack.tid < tid)


def _describe_finding(finding: str) -> NotErased:
    return NotErased(f"its verification has failed: {finding}. Run `raftstorage verify --all`")


def _refuse(reason: str) -> AdminError:
    return AdminError(grpc.StatusCode.FAILED_PRECONDITION, reason)
