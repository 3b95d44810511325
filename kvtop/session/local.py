"""Runs over processes of this machine: picked ones, a command that kvtop starts, or all."""

from __future__ import annotations

import asyncio
import platform
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from kvtop.collectors.perf.errors import PerfSupport, probe, system_wide_denied
from kvtop.collectors.targets.attach import AttachError, children, python_support, resolve
from kvtop.collectors.targets.rules import MAX_TARGETS, Selection, find
from kvtop.collectors.targets.watch import TargetWatch
from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.events import Emit, Event, LogLine, Role, SampleBatch, Target, TargetsChanged
from kvtop.linux.permissions import may_sample_machine
from kvtop.linux.procfs import EVERY_PID, all_pids, arguments, read_stat
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import MAX_LIVE_FRAMES, MAX_STACK_BYTES, StackTable
from kvtop.session.base import Session
from kvtop.session.collectors import LocalCollectors
from kvtop.session.jobs import check_options
from kvtop.session.recorder import open_recorder
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util import redact
from kvtop.util.async_tasks import first_completed
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text

if TYPE_CHECKING:
    from kvtop.collectors.targets.command import Command
    from kvtop.session.supervisor import SupervisorProcess


ATTACH_SECONDS = 60.0
WHOLE_MACHINE = Target("machine", EVERY_PID, Role.OTHER, "every process")
_SECONDS_ROW_STAYS = 10.0


class LocalSession(Session):
    """What runs on this machine have in common. A subclass finds the targets in its ``start``."""

    collectors: LocalCollectors

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._ring = SampleRing(StackTable(MAX_STACK_BYTES, MAX_LIVE_FRAMES))
        self._owned: SupervisorProcess | Command | None = None
        """The command or cluster that kvtop started, and has to end."""

    async def stop(self) -> None:
        parts = []
        if self.recorder is not None:  # `_open_store` made it and the collectors.
            # First: that kvtop ends its cluster is no part of the run.
            await self.recorder.stop()
            parts.append(self.collectors.stop)
        if self._owned is not None:
            parts.append(self._owned.stop)
        await asyncio.gather(*(stop() for stop in parts))

    def emit(self, event: Event) -> None:
        if isinstance(event, TargetsChanged):
            self._retarget(event.targets)
        self.collectors.note_source_locations(event)
        super().emit(event)

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        self.ended = not targets
        self.collectors.retarget(targets, targets)

    def _open_store(
        self,
        title: str,
        facts: PerfSupport,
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
            perf_version=facts.version,
            python_frames=python_frames,
            started=now,
            wall_offset=time.time() - now,
            has_cluster=has_cluster,
            watched=watched,
            readonly=self.config.readonly,
        )
        self.state = RunState(info, self._ring)
        self.collectors = LocalCollectors(self.config, self.state, self.emit)
        self.recorder = open_recorder(self.state, self.config)

    async def _report_opened(self) -> None:
        """Let the screen open once perf has started: drawing would slow that down."""
        record = self.collectors.record
        if record is not None:
            await first_completed(record.spawned.wait(), record.given_up.wait())
        self.opened.set()

    async def wait_attached(self) -> None:
        """Wait for perf, so that it follows the targets from their first instruction."""
        record = self.collectors.record
        if record is None:
            return
        self.waiting_for = "perf"
        await first_completed(
            record.attached.wait(), record.given_up.wait(), asyncio.sleep(ATTACH_SECONDS)
        )
        self.waiting_for = ""
        if not record.attached.is_set():
            reason = self.state.health(record.name).reason
            text = reason or f"perf has not attached within {ATTACH_SECONDS:g} s"
            text = f"what starts now is not sampled from its beginning: {text}"
            self.emit(LogLine(time.monotonic(), record.name, "warning", text))


class AttachedSession(LocalSession):
    """A run over processes, or over a command.

    kvtop starts a command as a child that waits. Once perf is attached to it, it becomes the
    program, so that perf sees that from its first instruction.
    """

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._command: Command | None = None
        self._watch: TargetWatch | None = None
        self._remark = ""

    async def start(self) -> None:
        config = self.config
        await check_options(config)
        probing = asyncio.create_task(probe())
        try:
            title, targets = await self._find_targets()
        except AttachError as error:
            raise NoTargetError(f"{error}.") from None
        finally:
            # After an error, too: asyncio hangs at its end if a process is still being started.
            facts = await probing
        self._open_store(title, facts, self._python_frames(targets))
        if not config.all:
            self._watch = TargetWatch(targets, selection(self.config), self.collectors.attach)
        self.emit(TargetsChanged(time.monotonic(), targets))
        if self._remark:
            self.emit(LogLine(time.monotonic(), "targets", "warning", self._remark))
        command = self._command
        pids = tuple(target.pid for target in targets) or (EVERY_PID,)
        self.collectors.launch_perf(facts, pids, command.call_graph if command is not None else "")
        samples_runtimes = config.python_frames != "off" and not config.all
        if samples_runtimes and command is None:
            # At once: what perf samples before their first sample stays without function names.
            self.collectors.launch_runtime_samplers()
        await self._report_opened()
        if command is not None:
            if samples_runtimes:
                await self.collectors.prepare_python_sampler(command.pid)
            await self.wait_attached()
        # Launched only now: a command that still waits for perf would count as an idle process.
        self.collectors.launch_process_monitors()
        if command is not None:
            try:
                await command.start_program()
            except AttachError as error:
                raise UsageError(f"{error}.") from None
            self.collectors.launch(command)
        if self._watch is not None:
            self.collectors.launch(self._watch)
        else:
            self.collectors.launch(MachineWatch())
        if samples_runtimes and command is not None:
            self.collectors.launch_runtime_samplers()

    async def _find_targets(self) -> tuple[str, tuple[Target, ...]]:
        """Return the title of the run, and its targets at the start."""
        # Imported only here, so that --attach has data sooner.
        if self.config.command:
            from kvtop.collectors.targets.command import Command

            self._command = self._owned = Command(self.config.command, self.config.command_log)
            await self._command.prepare()
            return safe_text(redact.command_line(self.config.command), 60), (self._command.target,)
        if self.config.all:
            if not may_sample_machine():
                raise AttachError(system_wide_denied())
            return "the whole machine", ()
        chosen = selection(self.config)
        selected = find(chosen)
        self._remark = selected.remark
        named = resolve(selected.pids)
        title = ", ".join(target.label for target in named[:3])
        title += f" and {len(named) - 3} more" if len(named) > 3 else ""
        descendants = () if chosen.is_group else children(selected.pids)
        if descendants:
            title += f" with {plural(len(descendants), 'child process', 'child processes')}"
        room = max(0, MAX_TARGETS - len(named))
        if (count := len(descendants)) > room:
            remark = f"{count:,} child processes run, of which {room} are profiled."
            self._remark = f"{selected.remark} {remark}".lstrip()
        return title, (*named, *descendants[:room])

    def _python_frames(self, targets: tuple[Target, ...]) -> str:
        if self.config.python_frames == "off":
            return "off"
        if any(target.python_frames for target in targets):
            return "on"
        if self._command is not None:
            return self._command.python_frames
        return "sampled" if any(python_support(t.pid).is_python for t in targets) else "off"

    @property
    def epilogue(self) -> str:
        return self._command.describe_exit() if self._command is not None else ""

    @property
    def output(self) -> Sequence[str]:
        return self._command.output if self._command is not None else ()

    def emit(self, event: Event) -> None:
        if isinstance(event, SampleBatch) and self._watch is not None:
            self._watch.add_sampled(event.samples)
        super().emit(event)

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        if self.config.all:
            self.collectors.retarget(targets, (WHOLE_MACHINE,))
            return
        self.ended = not targets
        if (record := self.collectors.record) is not None:
            # Used if perf has to be started again.
            pids = tuple(target.pid for target in targets)
            record.options = replace(record.options, pids=pids)
        # perf stat counts children with their parents.
        self.collectors.retarget(targets, tuple(t for t in targets if t.parent is None))


def selection(config: Config) -> Selection:
    return Selection(
        config.attach,
        config.attach_name,
        config.cgroup,
        container=config.container,
        unit=config.unit,
    )


class MachineWatch:
    """Emits TargetsChanged with the processes that used the most CPU time lately."""

    name = "targets"

    def __init__(self) -> None:
        self._cpu_seconds: dict[int, float] = {}  # by PID, at the last reading
        self._busy_at: dict[int, float] = {}

    async def run(self, emit: Emit) -> None:
        shown: tuple[Target, ...] = ()
        self._busiest_targets()
        pause = 0.3
        while True:
            await asyncio.sleep(pause)
            pause = 2.0
            targets = self._busiest_targets()
            if targets and targets != shown:
                shown = targets
                emit(TargetsChanged(time.monotonic(), targets))

    def _busiest_targets(self) -> tuple[Target, ...]:
        now = time.monotonic()
        stats = {pid: stat for pid in all_pids() if (stat := read_stat(pid)) is not None}
        used = {pid: stat.cpu - self._cpu_seconds.get(pid, stat.cpu) for pid, stat in stats.items()}
        self._cpu_seconds = {pid: stat.cpu for pid, stat in stats.items()}
        for pid in sorted(used, key=lambda pid: -used[pid])[:30]:
            if used[pid] > 0:
                self._busy_at[pid] = now
        self._busy_at = {
            pid: busy_at
            for pid, busy_at in self._busy_at.items()
            if pid in stats and now - busy_at < _SECONDS_ROW_STAYS
        }
        targets = []
        for pid in sorted(self._busy_at):
            label = f"{safe_text(stats[pid].comm, 40)}({pid})"
            command = safe_text(redact.command_line(arguments(pid), 200), 200)
            targets.append(Target(label, pid, Role.OTHER, command, parent=EVERY_PID))
        return tuple(targets)
