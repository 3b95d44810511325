"""Collects the stacks of the targets that crash.

`FatalSignals` delivers the crashes of the whole machine. perf's stream then tells whether the
process was a target or a descendant of one, and which code it had mapped. All others are dropped.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import suppress

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.perf.crashes.fatal_signals import FatalSignal, FatalSignals
from kvtop.collectors.perf.crashes.files import CrashFiles
from kvtop.collectors.perf.pipe import MmapRecord
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.trace.tracepoints import TracepointError
from kvtop.linux.permission_hints import permission_hint
from kvtop.linux.permissions import may_sample_machine
from kvtop.model.events import CRASH_STACKS, CrashFrame, CrashStack, Emit, Health
from kvtop.util.async_tasks import cancel, first_completed, set_within
from kvtop.util.process import signal_name
from kvtop.util.resources import may_open_files_for_tracing
from kvtop.util.token_bucket import TokenBucket
lazy from kvtop.collectors.perf.crashes.frames import crash_frames

_MAX_WAITING = 32
_POLL_SECONDS = 0.1
_MIN_SECONDS_FOR_RECORDS = 1.2
"""Minimum wait for perf's records after a crash. perf delivers records once a second, and those of
different CPUs in any order."""
_MAX_SECONDS_FOR_RECORDS = 3.0
"""Maximum wait for perf to report a crashed process's exit, which a core dump can delay by
minutes.
"""
_SHARE_OF_TIME = 0.05
"""Fraction of the time that may be spent unwinding crash stacks, in case workers crash in a loop.
One stack takes about 0.5 s."""
_MAX_SAVED_SECONDS = 5.0
"""Capacity in seconds of the token bucket that limits the time spent unwinding. It allows a burst
of about ten crash stacks.
"""
_MAX_REPORTS_AT_END = 3
"""Maximum number of queued crashes to unwind and report at the end of the run."""
_SI_USER, _SI_QUEUE = 0, -1
"""The si_code values for kill(2) and sigqueue(3). Faults have positive codes."""


class CrashStacks(StatusReporter):
    """Emits a `CrashStack` for each crash of a process that perf is profiling."""

    name = CRASH_STACKS

    def __init__(self, record: PerfRecord) -> None:
        self.settled = asyncio.Event()
        """Set once crash tracing has started, or has turned out to be impossible."""
        self._record = record
        self._files = CrashFiles()
        self._waiting = deque[FatalSignal](maxlen=_MAX_WAITING)
        self._has_signals = asyncio.Event()
        self._is_finishing = asyncio.Event()
        self._perf_has_ended = asyncio.Event()
        self._is_listening = False
        self._budget = TokenBucket(_SHARE_OF_TIME, _MAX_SAVED_SECONDS)

    def finish(self) -> None:
        """Stop listening for crashes.

        `run` still reports the pending crashes, once `note_end_of_perf` has been called.
        """
        self._is_finishing.set()

    def note_end_of_perf(self) -> None:
        """Stop waiting for perf's records, because perf has exited."""
        self._perf_has_ended.set()

    async def run(self, emit: Emit) -> None:
        """Report crashes until `finish` is called."""
        try:
            signals = await self._open(emit)
        finally:
            self.settled.set()
        if signals is None:
            return
        self._is_listening = True
        reporting = asyncio.create_task(self._report_crashes(emit))
        holding_files = asyncio.create_task(self._files.run())
        try:
            await self._listen(signals, reporting)
            await reporting
        finally:
            await cancel(reporting, holding_files)

    async def _open(self, emit: Emit) -> FatalSignals | None:
        if not may_sample_machine():
            reason = "Tracing signals is not permitted."
            self._report(emit, Health.UNAVAILABLE, reason, fix=permission_hint())
            return None
        if not may_open_files_for_tracing():
            reason = "The limit of open files is too low."
            fix = "raise the limit of open files with ulimit -n"
            self._report(emit, Health.UNAVAILABLE, reason, fix=fix)
            return None
        self._record.code_mappings.on_mapping = self._files.note
        opening = asyncio.get_running_loop().run_in_executor(None, FatalSignals)
        try:
            signals = await asyncio.shield(opening)
        except asyncio.CancelledError:
            # The thread cannot be cancelled, so close the events that it opens.
            with suppress(TracepointError, OSError):
                (await opening).close()
            raise
        except TracepointError as error:
            self._report(emit, Health.UNAVAILABLE, str(error))
            return None
        except OSError as error:
            self._report(emit, Health.UNAVAILABLE, f"Cannot trace signals: {error.strerror}.")
            return None
        self._report(emit, Health.OK)
        return signals

    async def _listen(self, signals: FatalSignals, reporting: asyncio.Task[None]) -> None:
        loop = asyncio.get_running_loop()
        try:
            for descriptor in signals.buffers:
                loop.add_reader(descriptor, self._read, signals)
            await first_completed(self._is_finishing.wait(), asyncio.wait([reporting]))
        finally:
            for descriptor in signals.buffers:
                loop.remove_reader(descriptor)
            self._read(signals)
            self._is_listening = False
            # The report need not wait for the slow close.
            loop.run_in_executor(None, signals.close)

    def _read(self, signals: FatalSignals) -> None:
        self._waiting.extend(signals.read())
        self._has_signals.set()

    async def _report_crashes(self, emit: Emit) -> None:
        reports_left = _MAX_REPORTS_AT_END
        while self._is_listening or self._waiting:
            if not self._waiting:
                self._has_signals.clear()
                await self._has_signals.wait()
                continue
            # In a backlog, the newest crash goes first, because the diagnosis shows that one.
            fatal = self._waiting.pop()
            if reports_left and (mappings := await self._mappings_at(fatal)):
                reports_left -= self._is_finishing.is_set()
                started = time.monotonic()
                emit(await self._stack_of(fatal, mappings))
                self._budget.charge(time.monotonic() - started, time.monotonic())
                await set_within(self._is_finishing, self._budget.seconds_to_repay)

    async def _mappings_at(self, fatal: FatalSignal) -> list[MmapRecord]:
        """Wait for perf's records, and return the crashed process's mappings ([] if unprofiled)."""
        mappings = self._record.code_mappings
        while not self._perf_has_ended.is_set():
            age = time.monotonic() - fatal.time_ns / 1e9
            has_exited = mappings.has_exited_since(fatal.pid, fatal.time_ns)
            is_due = age > (_MIN_SECONDS_FOR_RECORDS if has_exited else _MAX_SECONDS_FOR_RECORDS)
            if is_due and not self._is_finishing.is_set():
                break
            await set_within(self._perf_has_ended, _POLL_SECONDS)
        return mappings.at(fatal.pid, fatal.time_ns)

    async def _stack_of(self, fatal: FatalSignal, mappings: list[MmapRecord]) -> CrashStack:
        frames: tuple[CrashFrame, ...] = ()
        with suppress(OSError):  # This includes TimeoutError.
            frames = await crash_frames(
                fatal, mappings, self._record.substitutes, self._files, self._record.perf_version
            )
        return CrashStack(
            fatal.time_ns / 1e9,
            fatal.pid,
            fatal.tid,
            signal_name(fatal.number),
            frames,
            is_fault=fatal.code > 0,
            is_for_any_thread=fatal.code in (_SI_USER, _SI_QUEUE),
        )
