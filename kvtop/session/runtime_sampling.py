"""Decides when runtimes are sampled: for the whole run, or while a source view needs lines."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from kvtop.collectors.bpf.python_stacks import PythonStacks
from kvtop.collectors.perf.annotate.source_lines import SampleRange
from kvtop.collectors.runtimes import lines
from kvtop.collectors.runtimes.driver.collector import RuntimeDriver
from kvtop.linux.procfs import process_exists
from kvtop.model.events import WALL_CLOCK
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.listing import Listing
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.session.jobs import Collector

SECONDS_AFTER_LAST_REQUEST = 4.0
_MAX_LAG_OF_LIVE_VIEW_SECONDS = 2.0


class RuntimeSampling:
    """Owns the runtime driver of a run."""

    def __init__(
        self,
        state: RunState,
        launch: Callable[[Collector], asyncio.Task[None]],
        python_stacks: PythonStacks | None = None,
    ) -> None:
        """Create the owner. ``launch`` runs a collector, whose samples then arrive in ``state``."""
        self.sampler: RuntimeDriver | None = None
        self._state = state
        self._python_stacks = python_stacks
        self._launch = launch
        self._is_continuous = False
        self._task: asyncio.Task[None] | None = None
        self._stop_timer: asyncio.TimerHandle | None = None

    async def prepare_for_command(self, pid: int) -> None:
        """Start the sampler, and return when it is waiting for this process to call execve(2)."""
        self.sampler = RuntimeDriver(
            self._state.table, [pid], is_command=True, python_stacks=self._python_stacks
        )
        self._is_continuous = True
        self._task = self._launch(self.sampler)
        await self.sampler.wait_until_ready()

    def start(self, pids: Iterable[int]) -> None:
        """Sample these processes, and later targets, until the run ends."""
        self._is_continuous = True
        self._follow(pids)

    def retarget(self, pids: Iterable[int]) -> None:
        """Follow the run's new targets, unless the sampler only runs on demand."""
        if self._is_continuous:
            self._follow(pids)

    async def listing(
        self, frame: Frame, span: SampleRange, readers: Iterable[int] = ()
    ) -> Listing:
        """Return a function's source with the samples of ``span``. Raises AnnotateError.

        If a span in the past has no samples at all, later ones are used. The source is read with
        the permissions of one of ``readers``, or else of ``span.pids``.
        """
        source = await lines.function_source(frame, readers or span.pids)
        pids = span.pids or frozenset()
        selection = SampleFilter(span.start, span.end, pids=pids)
        is_past = span.end < time.monotonic() - _MAX_LAG_OF_LIVE_VIEW_SECONDS
        is_final = is_past and self._sampled_seconds(selection) is not None
        if is_past and not is_final:
            selection = SampleFilter(span.end, pids=pids)
        running = [] if is_final else [pid for pid in pids if process_exists(pid)]
        if running and not self._is_continuous:
            self._sample_for_a_while(running)
        samples = lines.line_samples(self._state, frame, selection)
        seconds = self._sampled_seconds(selection)
        if samples.total:
            remark = lines.LATER_SAMPLES if is_past and not is_final else ""
        elif seconds is not None:
            remark = lines.NOT_ON_CPU
        elif running and self.sampler is not None:
            remark = self.sampler.problem or lines.COLLECTING
        else:
            remark = lines.NO_PROCESS
        return replace(
            lines.with_line_samples(source, samples),
            remark=f"{source.remark} {remark}".strip(),
            seconds=seconds if samples.total else None,
            more=bool(running),
        )

    def _sampled_seconds(self, selection: SampleFilter) -> float | None:
        """Return the time from the first sample to the last, or None if there is none."""
        times = self._state.runtime_samples.times(
            replace(selection, events=frozenset([WALL_CLOCK]))
        )
        return times[-1] - times[0] if times else None

    def _follow(self, pids: Iterable[int]) -> None:
        if self._stop_timer is not None:
            self._stop_timer.cancel()
        if self.sampler is None:
            self.sampler = RuntimeDriver(self._state.table, pids, python_stacks=self._python_stacks)
        else:
            self.sampler.follow(pids)
        if self._task is None:
            self._task = self._launch(self.sampler)

    def _sample_for_a_while(self, pids: Iterable[int]) -> None:
        self._follow(pids)
        loop = asyncio.get_running_loop()
        self._stop_timer = loop.call_later(SECONDS_AFTER_LAST_REQUEST, self._stop)

    def _stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
