"""What every run can do, be it live, on another machine or a replay: all that screens rely on."""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from kvtop.linux.output_files import OutputDirectory
from kvtop.profile.ring import SampleFilter
from kvtop.session import debug_log

if TYPE_CHECKING:
    from kvtop.analysis.function_tables import CpuFunctions, WaitFunction
    from kvtop.collectors.perf.annotate.resolver import NativeLines
    from kvtop.collectors.perf.annotate.source_lines import SampleRange
    from kvtop.config.settings import Config
    from kvtop.diagnosis.diagnoser import Diagnoser
    from kvtop.diagnosis.model import Diagnosis
    from kvtop.events import Event, FunctionLocation
    from kvtop.events.trace import TraceView
    from kvtop.profile.frames import Frame
    from kvtop.profile.listing import Listing
    from kvtop.profile.scope import Scope
    from kvtop.session.recorder import Recorder
    from kvtop.state.run_state import RunState
    from kvtop.symbols.objects import CodeAddress
    from kvtop.workload.supervisor.protocol import Fault


class StartError(Exception):
    """The run could not start: one sentence with the reason, exit code 1."""


class FaultError(Exception):
    """A fault that cannot be injected now: one sentence with the reason."""


class Collectors:
    """What screens and commands ask a session's collectors for. Here nothing can be done."""

    @property
    def oldest_raw_sample_time(self) -> float | None:
        """The time of the oldest raw sample for perf.data; None without one."""
        return None

    @property
    def is_cpu_contended(self) -> bool:
        """Whether the targets wait for CPUs that kvtop uses as well."""
        return False

    async def finish(self, within: float) -> None:
        """Stop sampling and counting; return when the last figures have come."""

    async def wait_for_sources(self) -> None:
        """Wait, for a few seconds at most, until the source of all sampled frames has been read."""

    def reduce_overhead(self) -> None:
        """Save CPU and memory in runs of days: hold no raw samples, and sample Python rarely."""

    def boost_sampling(self) -> None:
        """Sample Python more often for a while, because something happens."""

    def follow_waits(self, on: bool) -> None:
        """Record where threads wait, or stop; what was recorded stays for ten minutes."""

    def follow_wakers(self, on: bool) -> None:
        """Record also who ends the waits that are followed, or stop."""

    def follow_tool(self, tool: TraceView | None) -> None:
        """Start to record for a tool, in place of the one before; None only stops."""

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        """Return samples per line and instruction of a function, of one target or all.

        Raw samples go back a minute at most. Python lines come from a sampler, which may have to
        begin first (``Listing.more``). Raises AnnotateError, OSError.
        """
        raise NotImplementedError

    async def list_tasks(self, pid: int) -> str:
        """Return where the asyncio tasks or goroutines of a process wait; TaskListError."""
        raise NotImplementedError

    def code_place(self, frame: Frame) -> CodeAddress | None:
        """The place of a sample in a compiled function; None if it was never sampled."""
        return None

    async def find_hottest_lines(
        self, frames: Iterable[Frame], span: SampleRange
    ) -> list[FunctionLocation]:
        """Find where in compiled functions the time goes, and in functions inlined into them."""
        return []

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        """Write perf.data and perf.unfold of the last ``window`` seconds.

        Raises ValueError if perf recorded nothing, OSError if a file cannot be written.
        """


class Session(ABC):
    """One run: a store that fills. ``start`` it once, and always ``stop`` it."""

    state: RunState
    """Set, like ``collectors``, once ``start`` has looked at the target."""
    collectors: Collectors
    recorder: Recorder | None = None
    """None if nothing can be recorded, as in a replay."""
    waiting_for = ""
    """What `start` waits for, to be shown."""
    ended = False
    """Whether every target has exited."""
    nodes_share_launcher = False
    """Whether one program starts all nodes, so that none can be restarted alone."""
    failed = False
    """Whether nothing more can come for another reason, which `epilogue` gives."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.saved_paths: list[Path] = []
        """The files that the user saved from the screen."""
        self.opened = asyncio.Event()
        """Set once there is a store to show, though `start` still goes on."""
        self.on_location_resolved: Callable[[], object] = lambda: None
        """Called when the source line of a compiled function has been resolved."""
        self._finished: float | None = None

    @abstractmethod
    async def start(self) -> None:
        """Return once the run goes on; UsageError for wrong options, StartError."""

    @abstractmethod
    async def stop(self) -> None:
        """End every child and remove every temporary file; safe to call twice."""

    async def finish(self, within: float = 5.0) -> None:
        """Stop measuring; return when the last figures have come."""
        self._finished = self.now
        await self.collectors.finish(within)

    def emit(self, event: Event) -> None:
        debug_log.log_event(event)
        self.state.apply(event)

    @property
    def now(self) -> float:
        return time.monotonic()

    @property
    def measured_until(self) -> float:
        """The end of the measured time: now, if the run goes on."""
        last = self.state.ring.last_time if self.ended else self._finished
        return self.now if last is None else last

    def recent_stacks(self, window: float) -> dict[int, int]:
        return self.state.ring.stack_counts(SampleFilter(start=self.measured_until - window))

    def diagnosis(self, scope: Scope) -> Diagnosis:
        """Return why the targets are slow.

        This is cheap enough for every screen refresh, and returns the same object until something
        in it changes.
        """
        return self._diagnoser.diagnosis(scope)

    def cpu_functions(self, scope: Scope, label: str | None = None) -> CpuFunctions:
        """Return the application's functions by CPU time. Findings quote their ``total`` share."""
        return self._diagnoser.cpu_functions(scope, label)

    def wait_functions(self, scope: Scope, label: str | None = None) -> tuple[WaitFunction, ...]:
        """Return where threads are blocked, the longest wait first. Findings quote these shares."""
        return self._diagnoser.wait_functions(scope, label)

    async def final_diagnosis(self, scope: Scope) -> Diagnosis:
        """Diagnose what has been measured, however little, and wait for its source lines."""
        # The first pass only finds out which compiled functions need a line.
        self._new_diagnoser(is_final=True).diagnosis(scope)
        await self.native_lines.wait_until_idle()
        await self.collectors.wait_for_sources()
        return self._new_diagnoser(is_final=True).diagnosis(scope)

    @cached_property
    def native_lines(self) -> NativeLines:
        """Resolves the source lines of compiled functions in the background."""
        # Imported late, so that the first samples arrive sooner.
        from kvtop.collectors.perf.annotate.resolver import NativeLines

        def emit_place(place: FunctionLocation) -> None:
            self.emit(place)
            self.on_location_resolved()

        return NativeLines(
            self.collectors.code_place, self.collectors.find_hottest_lines, emit_place
        )

    @cached_property
    def _diagnoser(self) -> Diagnoser:
        return self._new_diagnoser(is_final=False)

    def _new_diagnoser(self, is_final: bool) -> Diagnoser:
        # Imported late: --ssh ships this module to other hosts, but not these.
        from kvtop.analysis.app_frames import app_stacks
        from kvtop.diagnosis.diagnoser import Diagnoser

        return Diagnoser(
            self.state,
            resolve=self.native_lines.request_hottest_line,
            stacks=app_stacks(self.state.table),
            is_final=is_final,
            exhaustive=self.config.explain,
        )

    def available_view(self, action: str) -> str:
        """The action that shows what a finding is based on, or another if that was not recorded."""
        return action

    @property
    def banner(self) -> str:
        current = self.recorder.current if self.recorder is not None else None
        return "" if current is None else f" ● REC {current.size_text} "

    @property
    def incomplete(self) -> bool:
        """Whether something that was asked for will not come any more: then the run has failed."""
        return self.failed

    @property
    def epilogue(self) -> str:
        """How the command ended that kvtop started; '' without one."""
        return ""

    @property
    def output(self) -> Sequence[str]:
        """The last lines of the command that kvtop started; not safe to show."""
        return ()

    @property
    def why_no_faults(self) -> str:
        """Why nothing may be killed, paused or restarted here; '' if it may."""
        return "--readonly disables faults" if self.config.readonly else ""

    @property
    def supported_faults(self) -> frozenset[type]:
        """The classes of faults that `inject` accepts."""
        return frozenset()

    @property
    def load(self) -> int | None:
        """The stress clients' target in ops/s: 0 for unlimited, None if it cannot be changed."""
        return None

    def change_load(self, faster: bool) -> None:
        """Raise or lower `load` by one step; do nothing at the last step or if it is None."""
        return

    def inject(self, fault: Fault) -> None:
        """Apply or undo a fault. Raises FaultError."""
        reason = self.why_no_faults or "kvtop did not start this target, so it does not touch it"
        raise FaultError(reason)
