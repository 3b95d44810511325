"""Sessions that profile this machine: selected processes, a command, or everything."""

from __future__ import annotations

import asyncio
import platform
import time
from collections.abc import Sequence
from dataclasses import replace
from heapq import nlargest
from itertools import filterfalse
from typing import TYPE_CHECKING

from kvtop.collectors.perf.errors import PerfSupport, probe, system_wide_denied
from kvtop.collectors.targets.attach import AttachError, children, python_support, resolve
from kvtop.collectors.targets.rules import MAX_TARGETS, Selection, find
from kvtop.collectors.targets.watch import TargetWatch
from kvtop.collectors.thread_names import safe_name
from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.events import (
    CommandExit,
    Emit,
    Event,
    LogLine,
    Role,
    SampleBatch,
    Target,
    TargetsChanged,
    ThreadObservations,
)
from kvtop.linux.permissions import may_sample_machine
from kvtop.linux.procfs import EVERY_PID, all_pids, arguments, read_stat
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import MAX_LIVE_FRAMES, MAX_LIVE_NAME_BYTES, MAX_STACK_BYTES, StackTable
from kvtop.session.base import Session
from kvtop.session.collectors import LocalCollectors
from kvtop.session.jobs import check_options
from kvtop.session.recorder import open_recorder
from kvtop.state.run_state import DEFAULT_POINTS, RunInfo, RunState
from kvtop.util import redact
from kvtop.util.async_tasks import first_completed
from kvtop.util.sanitize import safe_text

if TYPE_CHECKING:
    from kvtop.collectors.targets.command import Command
    from kvtop.session.supervisor import SupervisorProcess


ATTACH_SECONDS = 60.0
"""How long a new target is held back until perf is ready. perf is slow on a busy machine."""
WHOLE_MACHINE = Target("machine", EVERY_PID, Role.OTHER, "every process")
_SECONDS_KEPT = 600.0
"""The longest time window of the UI."""
_SECONDS_KEPT_OF_COMMAND = 3600.0
"""A command's one report is about its whole run, even if that is a build or a test suite."""
_MAX_LABELS_IN_TITLE = 3
_MAX_TITLE_LENGTH = 60


class LocalSession(Session):
    """The base class of sessions on this machine. Subclasses find their targets in `start`."""

    collectors: LocalCollectors

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        reports_whole_command = config.once and bool(config.command)
        seconds = _SECONDS_KEPT_OF_COMMAND if reports_whole_command else _SECONDS_KEPT
        table = StackTable(MAX_STACK_BYTES, MAX_LIVE_FRAMES, MAX_LIVE_NAME_BYTES)
        self._ring = SampleRing(table, seconds)
        self._owned: SupervisorProcess | Command | None = None
        """The command or cluster that kvtop started, and must therefore stop."""

    async def stop(self) -> None:
        """Finish the recording, then stop the collectors and whatever kvtop started."""
        stopping = []
        if self.recorder is not None:  # Otherwise, `start` failed before there were collectors.
            # Stop it first, so that the recording does not show kvtop ending its own cluster.
            await self.recorder.stop()
            stopping.append(self.collectors.stop())
        if self._owned is not None:
            stopping.append(self._owned.stop())
        await asyncio.gather(*stopping)

    def emit(self, event: Event) -> None:
        """Apply an event, and let the collectors follow the targets and sources that it names."""
        if isinstance(event, TargetsChanged):
            self._retarget(event.targets)
        self.collectors.note_source_locations(event)
        super().emit(event)

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        self.ended = not targets
        self.collectors.retarget(targets, targets)

    def _create_state(
        self,
        title: str,
        perf: PerfSupport,
        python_frames: str,
        *,
        has_cluster: bool = False,
        watched: bool = False,
    ) -> None:
        now = time.monotonic()
        info = RunInfo(
            title=title,
            host=platform.node(),
            kernel=platform.release(),
            perf_version=perf.version,
            python_frames=python_frames,
            started=now,
            wall_offset=time.time() - now,
            has_cluster=has_cluster,
            watched=watched,
            readonly=self.config.readonly,
        )
        points = round(DEFAULT_POINTS * self._ring.seconds / _SECONDS_KEPT)
        self.state = RunState(info, self._ring, points)
        self.collectors = LocalCollectors(self.config, self.state, self.emit)
        self.recorder = open_recorder(self.state, self.config)

    async def _report_opened(self) -> None:
        """Let the screen open once perf has started: drawing would slow that down."""
        record = self.collectors.record
        if record is not None:
            await first_completed(record.spawned.wait(), record.given_up.wait())
        self.opened.set()

    async def wait_attached(self) -> None:
        """Wait for BPF and perf, so that they see new targets from their first instruction."""
        await self.collectors.wait_for_tracer(ATTACH_SECONDS)
        record = self.collectors.record
        if record is None:
            return
        self.waiting_for = "perf"
        await first_completed(
            record.attached.wait(), record.given_up.wait(), asyncio.sleep(ATTACH_SECONDS)
        )
        self.waiting_for = ""
        if not record.attached.is_set():
            timed_out = f"perf did not attach within {ATTACH_SECONDS:g} s"
            reason = self.state.health(record.name).reason or timed_out
            warning = f"the target's start-up is not sampled: {reason}"
            self.emit(LogLine(time.monotonic(), record.name, "warning", warning))


class AttachedSession(LocalSession):
    """Profiles running processes, the whole machine, or a command.

    A command is started as a child process that waits. It executes the program only once perf is
    attached, so that perf sees the program from its first instruction.
    """

    TRACES_REQUESTS = True

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._command: Command | None = None
        self._watch: TargetWatch | None = None
        self._selection_warning = ""

    async def start(self) -> None:
        """Find the targets or prepare the command, and launch the collectors."""
        config = self.config
        await check_options(config)
        probing = asyncio.create_task(probe())
        try:
            title, targets = await self._find_targets()
        except AttachError as error:
            raise NoTargetError(f"{error}.") from None
        finally:
            # Await it even after an error: asyncio hangs at exit if a process is being spawned.
            perf = await probing
        self._create_state(title, perf, self._python_frames(targets))
        if not config.all:
            self._watch = TargetWatch(targets, selection(self.config), self.collectors.attach)
        self.emit(TargetsChanged(time.monotonic(), targets))
        if self._selection_warning:
            self.emit(LogLine(time.monotonic(), "targets", "warning", self._selection_warning))
        command = self._command
        pids = tuple(target.pid for target in targets) or (EVERY_PID,)
        first_graph, is_go = ("", False) if command is None else (command.call_graph, command.is_go)
        samples_runtimes = config.python_frames != "off" and not config.all
        # What perf samples before the first runtime sample stays without function names. That
        # would skew a report on the whole run, whereas a live view soon moves past it.
        is_perf_second = samples_runtimes and command is None and config.once
        if is_perf_second:
            self.collectors.launch_runtime_samplers()
            await self.collectors.wait_for_runtime_samplers()
        self.collectors.launch_perf(perf, pids, first_graph, is_go)
        if samples_runtimes and command is None and not is_perf_second:
            self.collectors.launch_runtime_samplers()
        await self._report_opened()
        if not config.all:
            launcher = 0 if command is None else command.pid
            self.collectors.launch_tracer(requests=self.TRACES_REQUESTS, launcher=launcher)
        if command is not None:
            if samples_runtimes:
                await self.collectors.prepare_runtime_samplers(command.pid)
            await self.wait_attached()
        # Launched only now: a command that still waits for perf would count as an idle process.
        self.collectors.launch_process_monitors()
        if command is not None:
            self.has_run_command = True
            try:
                await command.start_program()
            except AttachError as error:
                raise UsageError(f"{error}.") from None
            self.command_started_at = time.monotonic()
            self.collectors.launch(command)
        self._follow_targets()
        if samples_runtimes and command is not None:
            self.collectors.launch_runtime_samplers()

    def _follow_targets(self) -> None:
        if self._watch is None:
            self.collectors.launch(MachineWatch())
            return
        self.collectors.launch(self._watch)

    async def _find_targets(self) -> tuple[str, tuple[Target, ...]]:
        """Return the title of the run and its initial targets."""
        if self.config.command:
            return await self._prepare_command()
        if self.config.all:
            if not may_sample_machine():
                raise AttachError(system_wide_denied())
            return "the whole machine", ()
        return self._find_selected_processes()

    async def _prepare_command(self) -> tuple[str, tuple[Target, ...]]:
        from kvtop.collectors.targets.command import Command

        config = self.config
        self._command = self._owned = Command(
            config.command,
            config.command_log,
            foreground=config.runs_foreground_command,
            # Scripts parse standard output, so the JSON must be alone there.
            stdout_to_stderr=config.json and config.report is None,
        )
        await self._command.prepare()
        title = safe_text(redact.command_line(self.config.command), _MAX_TITLE_LENGTH)
        return title, (self._command.target,)

    def _find_selected_processes(self) -> tuple[str, tuple[Target, ...]]:
        criteria = selection(self.config)
        matches = find(criteria)
        selected = resolve(matches.pids)
        # A cgroup already includes the children of its processes.
        descendants = () if criteria.is_group else children(matches.pids)

        self._selection_warning = matches.warning
        room = max(0, MAX_TARGETS - len(selected))
        if len(descendants) > room:
            too_many = f"Only {room} of {len(descendants):,} child processes are profiled."
            self._selection_warning = f"{matches.warning} {too_many}".lstrip()
        prior_children = (replace(child, is_prior_child=True) for child in descendants[:room])
        return _title(selected), (*selected, *prior_children)

    def _python_frames(self, targets: tuple[Target, ...]) -> str:
        """Return where Python function names come from: "on" (perf), "sampled" or "off"."""
        if self.config.python_frames == "off":
            return "off"
        if any(target.python_frames for target in targets):
            return "on"
        if self._command is not None:
            return self._command.python_frames
        has_python = any(python_support(target.pid).is_python for target in targets)
        return "sampled" if has_python else "off"

    @property
    def epilogue(self) -> str:
        """How the command ended; empty if kvtop started none."""
        return self._command.describe_exit() if self._command is not None else ""

    @property
    def output(self) -> Sequence[str]:
        """The command's last output lines."""
        return self._command.output if self._command is not None else ()

    def emit(self, event: Event) -> None:
        """Apply an event. Samples also reveal new child processes."""
        if isinstance(event, SampleBatch) and self._command is not None:
            own = filterfalse(self._command.is_of_launcher, event.samples)
            event = replace(event, samples=tuple(own))
        if isinstance(event, SampleBatch) and self._watch is not None:
            self._watch.add_sampled(event.samples)
        super().emit(event)
        if isinstance(event, ThreadObservations) and self._watch is not None:
            self._watch.add_life_events(event.life_events)
        if isinstance(event, CommandExit) and self._watch is not None:
            self._watch.report_exits(self.emit)
            self.ended = self.ended or self._has_foreground_command_exited

    @property
    def _has_foreground_command_exited(self) -> bool:
        """Whether the run is over, even though the command's children may still be running."""
        return self.config.runs_foreground_command and self.state.command_exit is not None

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        if self.config.all:
            self.collectors.retarget(targets, (WHOLE_MACHINE,))
            return
        if self.config.runs_foreground_command:
            self.ended = self._has_foreground_command_exited
        else:
            self.ended = not targets
        if (record := self.collectors.record) is not None:
            # Used if perf has to be started again.
            pids = tuple(target.pid for target in targets)
            record.options = replace(record.options, pids=pids)
        # perf stat counts children with their parents.
        roots = tuple(target for target in targets if target.parent is None)
        self.collectors.retarget(targets, roots)


def selection(config: Config) -> Selection:
    """Return the criteria by which the options select processes."""
    return Selection(
        config.attach,
        config.attach_name,
        config.cgroup,
        container=config.container,
        unit=config.unit,
    )


def _title(selected: Sequence[Target]) -> str:
    title = ", ".join(target.label for target in selected[:_MAX_LABELS_IN_TITLE])
    if len(selected) > _MAX_LABELS_IN_TITLE:
        title += f" and {len(selected) - _MAX_LABELS_IN_TITLE} more"
    return title


class MachineWatch:
    """Chooses the targets of ``--all``: the processes that have recently used the most CPU."""

    name = "targets"

    FIRST_POLL_SECONDS = 0.3
    """Short, so that the screen fills at once."""
    POLL_SECONDS = 2.0
    MAX_BUSIEST = 30
    """Each poll adds at most this many processes."""
    RETENTION_SECONDS = 10.0
    """A process stays a target for this long after it was among the busiest."""

    def __init__(self) -> None:
        self._cpu_seconds: dict[int, float] = {}
        """By PID, as of the previous poll."""
        self._last_busy_at: dict[int, float] = {}

    async def run(self, emit: Emit) -> None:
        """Poll /proc until cancelled, and emit `TargetsChanged` whenever the selection changes."""
        current: tuple[Target, ...] = ()
        self._poll()  # CPU use is the difference between two polls.
        await asyncio.sleep(self.FIRST_POLL_SECONDS)
        while True:
            targets = self._poll()
            if targets and targets != current:
                current = targets
                emit(TargetsChanged(time.monotonic(), targets))
            await asyncio.sleep(self.POLL_SECONDS)

    def _poll(self) -> tuple[Target, ...]:
        now = time.monotonic()
        stats = {pid: stat for pid in all_pids() if (stat := read_stat(pid)) is not None}
        used = {pid: stat.cpu - self._cpu_seconds.get(pid, stat.cpu) for pid, stat in stats.items()}
        self._cpu_seconds = {pid: stat.cpu for pid, stat in stats.items()}
        for pid in nlargest(self.MAX_BUSIEST, used, key=used.__getitem__):
            if used[pid] > 0:
                self._last_busy_at[pid] = now
        self._last_busy_at = {
            pid: busy_at
            for pid, busy_at in self._last_busy_at.items()
            if pid in stats and now - busy_at < self.RETENTION_SECONDS
        }
        return tuple(_machine_target(pid, stats[pid].comm) for pid in sorted(self._last_busy_at))


def _machine_target(pid: int, name: str) -> Target:
    label = f"{safe_name(name)}({pid})"
    command = safe_text(redact.command_line(arguments(pid), limit=200), limit=200)
    return Target(label, pid, Role.OTHER, command, parent=EVERY_PID)
