"""Measures one run: attaches perf, starts the command, and waits for the end."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import inf

from kvtop.collectors.perf.errors import FailureKind
from kvtop.collectors.perf.events import check_counting, single_events
from kvtop.commands.stat.held_command import HeldCommand
from kvtop.commands.stat.kernel_counts import MachineCounter, ProcessCounter, usage_counts
from kvtop.commands.stat.model import Count, Measurement, StatOptions
from kvtop.commands.stat.perf_counts import PerfCounter, PerfError
from kvtop.config.settings import UsageError
from kvtop.linux.permissions import may_sample_kernel, perf_errno
from kvtop.linux.procfs import EVERY_PID, process_exists
from kvtop.linux.reaper import STOP_SIGNALS
from kvtop.model.events import TASK_CLOCK
from kvtop.model.events.perf_names import counter_name
from kvtop.util.process import signal_name
from kvtop.util.signals import not_ignored, note_signal

_STOP_SIGNALS = not_ignored(*STOP_SIGNALS)
_SI_KERNEL = 0x80
"""The ``si_code`` of a signal from the terminal, which the command has received too."""
_POLL_SECONDS = 0.25
"""How often running processes are checked for their exit, and their counters read from /proc."""
_ATTACH_ATTEMPTS = 5
"""perf fails if a thread exits while it attaches, so it gets several attempts."""


def measure(options: StatOptions) -> Measurement:
    """Count the events of one run. Raises UsageError, AttachError or PerfError."""
    with ExitStack() as stack:
        command = None
        if options.command:
            command = stack.enter_context(HeldCommand(options.command, options.stdout_to_stderr))
        counted_command = None if options.pids else command
        pids = (counted_command.pid,) if counted_command else options.pids
        reaper_pid = counted_command.reaper.pid if counted_command else 0
        perf, note = _attach_perf(options, pids)
        if perf is not None:
            stack.enter_context(perf)
        waiter = stack.enter_context(_waiting_for(command, options.pids))
        if options.delay_seconds:
            waiter.start_command()
            waiter.wait(options.delay_seconds)
            if waiter.has_ended():
                raise UsageError("the run ended before the delay of -D, so nothing was counted.")
            counted_command = None  # Its resource usage includes the delay.

        kernel: MachineCounter | ProcessCounter | None = None
        if EVERY_PID in pids:
            kernel = MachineCounter()
        elif perf is None or (counted_command is None and not may_sample_kernel()):
            kernel = ProcessCounter(pids, reaper_pid)
        if perf is not None:
            perf.start()
        began_at = time.monotonic()
        waiter.start_command()
        waiter.wait(options.max_seconds, kernel.poll if kernel else None)
        is_cut_short = bool(counted_command) and not waiter.has_ended() and waiter.stop_command()
        seconds = time.monotonic() - began_at

        from_kernel = kernel.stop() if kernel else {}
        from_perf = perf.stop() if perf else {}
        is_cut_short |= waiter.stop_command()
        user_seconds = system_seconds = None
        if counted_command is not None and (ending := counted_command.ending) is not None:
            before, usage = counted_command.usage_before, ending.usage
            if isinstance(kernel, ProcessCounter) and kernel.may_miss_children:
                ending = ending._replace(may_miss_children=True)
            from_kernel = usage_counts(before, ending)
            user_seconds = max(0.0, usage.user_seconds - before.user_seconds)
            system_seconds = max(0.0, usage.system_seconds - before.system_seconds)
        if EVERY_PID in pids:
            from_perf.pop(TASK_CLOCK, None)  # It includes idle time.
        status = command.exit_status if command and not is_cut_short else 0
        waiter.note_pending_signals()
        signal_status = note_signal(waiter.stop_signal) if waiter.stop_signal else 0
        if command and command.fatal_signal and not (is_cut_short or waiter.stop_signal):
            name = signal_name(command.fatal_signal)
            print(f"kvtop: the command was killed by {name}.", file=sys.stderr)
        return Measurement(
            _combined(options.events, from_perf, from_kernel),
            seconds,
            user_seconds,
            system_seconds,
            exit_status=status or signal_status,
            is_interrupted=bool(waiter.stop_signal),
            note=note,
        )


def _attach_perf(options: StatOptions, pids: Sequence[int]) -> tuple[PerfCounter | None, str]:
    """Return an attached perf, or else None and the reason that this user cannot use perf here."""
    for _ in range(_ATTACH_ATTEMPTS):
        try:
            return PerfCounter(options.events, pids), ""
        except PerfError as error:
            failure = error.failure
        running = tuple(filter(process_exists, pids))
        if not running:
            raise UsageError("the process has exited.")
        if failure.kind is not FailureKind.ATTACH_RACE and running == pids:
            break
        pids = running
    is_forbidden = failure.kind is FailureKind.NOT_PERMITTED and (perf_errno() or EVERY_PID in pids)
    if failure.kind is FailureKind.NOT_INSTALLED or is_forbidden:
        return None, failure.message
    if problem := asyncio.run(check_counting(",".join(options.events))):
        raise UsageError(problem)
    raise PerfError(failure)


def _combined(
    events: Sequence[str], from_perf: Mapping[str, Count], from_kernel: Mapping[str, Count]
) -> dict[str, Count]:
    """Return perf's counts in the order of ``events``, with the kernel's where perf has none.

    For an ordinary user, perf adds ``:u`` to each event, and cannot count context switches.
    """
    wanted = [counter_name(event) for event in single_events(",".join(events))]
    if not from_perf:
        return {name: from_kernel.get(name, Count(None)) for name in wanted}
    counts = {TASK_CLOCK: from_kernel.get(TASK_CLOCK, Count(None))}
    for name, count in from_perf.items():
        whole = name.removesuffix(":u")
        if count.value is None and whole in wanted and whole in from_kernel:
            counts[whole] = from_kernel[whole]
        else:
            counts[name] = count
    return counts


class _Waiter:
    """Waits for the end of a run: that of its command or its processes, or a signal."""

    def __init__(self, command: HeldCommand | None, pids: Sequence[int]) -> None:
        self._command = command
        self._pids = pids
        self._is_started = False
        self.stop_signal = 0
        """The signal that has interrupted the run, or 0."""

    def start_command(self) -> None:
        """Start the command, unless there is none or it has been started."""
        if self._command is not None and not self._is_started:
            self._is_started = True
            self._command.release()

    def has_ended(self) -> bool:
        """Return whether the run is over."""
        if self._command is not None:
            return self._command.has_exited()
        return bool(self.stop_signal) or not any(map(process_exists, self._pids))

    def wait(self, seconds: float, poll: Callable[[], None] | None = None) -> None:
        """Wait for the end, for at most ``seconds``, and call ``poll`` regularly."""
        deadline = time.monotonic() + seconds
        step = _POLL_SECONDS if poll or self._command is None else inf
        while not self.has_ended() and (left := deadline - time.monotonic()) > 0:
            self._wait_for_signal(min(left, step))
            if poll is not None:
                poll()

    def stop_command(self) -> bool:
        """End the command and its daemons, unless it has exited by itself.

        Returns whether the command was still running.
        """
        if self._command is None:
            return False
        was_running, ending = not self.has_ended(), self._command.ending
        if ending is not None and not (ending.is_interrupted or self.stop_signal):
            return False
        for seconds in self._command.reaper.terminate():
            self._wait_for_signal(seconds)
        self.wait(inf)
        return was_running

    def note_pending_signals(self) -> None:
        """Take the signals that have arrived since the end, so that they do not lose the counts."""
        while received := signal.sigtimedwait(_STOP_SIGNALS, 0):
            self.stop_signal = received.si_signo

    def _wait_for_signal(self, seconds: float) -> None:
        awaited = *_STOP_SIGNALS, signal.SIGCHLD
        if seconds == inf:
            received: signal.struct_siginfo | None = signal.sigwaitinfo(awaited)
        else:
            received = signal.sigtimedwait(awaited, seconds)
        if received is None or received.si_signo == signal.SIGCHLD:
            return
        self.stop_signal = received.si_signo
        if self._command is not None and received.si_code != _SI_KERNEL:
            self._command.reaper.send(received.si_signo)


@contextmanager
def _waiting_for(command: HeldCommand | None, pids: Sequence[int]) -> Iterator[_Waiter]:
    """Yield a waiter, and block the signals that it takes from the queue."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, (*_STOP_SIGNALS, signal.SIGCHLD))
    try:
        yield _Waiter(command, pids)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
