"""Decides when perf should be restarted with different sampling options.

Each check returns a `Restart` or None, and `PerfRecord` carries out the restart. `stack_checks`
does the same based on the quality of the stacks.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.rewriter.core import Rewriter
from kvtop.collectors.perf.sampling.frequency import FrequencyChoice
from kvtop.collectors.perf.sampling.short_run import MAX_SECONDS
from kvtop.collectors.perf.sampling.short_threads import SampleCoverage, is_crowded, looks_crowded
from kvtop.collectors.perf.script.memory import ScriptMemory
from kvtop.collectors.perf.script.unwinding import MAX_DWARF_STARTS_PER_SECOND, Unwinding
from kvtop.collectors.proc.process_log import ProcessLog
from kvtop.linux.permissions import has_unlimited_mlock, may_sample_machine
from kvtop.linux.procfs import EVERY_PID, can_be_sampled, cpu_seconds_with_children, private_memory

CHECK_INTERVAL = 1.0
_ALL_CPUS_NOTE = "switched to sampling all CPUs: most threads are too short-lived to be sampled"
_THREADS_NOTE = "switched to sampling only the targets: other programs keep many CPUs busy"
_CROWDED_NOTE = "switched to frame pointers: many CPUs are busy"
_STORM_NOTE = "switched to frame pointers: many processes start"
_MEMORY_NOTE = "restarted perf to free its memory"


class Restart(Struct, frozen=True):
    """A request to restart perf, with a note for the timeline and the new options."""

    note: str
    options: Sampling


class SamplingPolicy:
    """Decides when to change perf's sampling options.

    These are the frequency, per-thread or per-CPU sampling, and whether DWARF unwinding is
    affordable.
    """

    def __init__(
        self,
        options: Sampling,
        unwinding: Unwinding,
        process_log: ProcessLog,
        *,
        prefers_all_cpus: bool,
        has_short_run: bool,
        is_reported_whole: bool = False,
    ) -> None:
        """Create the policy.

        ``has_short_run`` means that `ShortRun` adds high-frequency samples in the first seconds.
        With ``is_reported_whole``, a slow leak of perf script is no reason for a restart.
        """
        self._unwinding = unwinding
        self._process_log = process_log
        self._has_short_run = has_short_run
        self._is_reported_whole = is_reported_whole
        self._usual_frequency = options.frequency
        self._frequency_choice = FrequencyChoice(options.frequency, options.frequency)
        self._may_sample_all_cpus = may_sample_machine() and has_unlimited_mlock()
        is_cheap = not looks_crowded(options.frequency)
        self.all_cpus = prefers_all_cpus and self._may_sample_all_cpus and is_cheap
        """Whether perf samples per CPU instead of per thread, to catch short-lived threads."""
        self._needs_all_cpus = options.pids == (EVERY_PID,)
        self._unbounded_samples_before = 0.0, 0.0
        """The (seconds, samples) totals at the last `check_crowding` call. Only samples that the
        adaptive frequency does not limit are counted."""
        self.coverage = SampleCoverage()
        self._script_memory = ScriptMemory()

    def begin_stream(self, options: Sampling) -> None:
        """Reset the measurements for a newly started perf."""
        self.coverage = SampleCoverage()
        self._unbounded_samples_before = 0.0, 0.0
        self._frequency_choice = FrequencyChoice(self._usual_frequency, options.frequency)
        self._script_memory = ScriptMemory()

    def forbid_all_cpus(self) -> None:
        """Use only per-thread sampling from now on, never per-CPU sampling."""
        self.all_cpus = self._may_sample_all_cpus = False

    def check_frequency(
        self, options: Sampling, rewriter: Rewriter, sampled_seconds: float
    ) -> Restart | None:
        """Return a `Restart` at a new frequency if the number of busy cores has changed a lot."""
        if not options.may_lower_frequency:
            return None
        samples = _with_lost(rewriter.forwarded, rewriter)
        frequency = self._frequency_choice.update(sampled_seconds, samples)
        if self._has_short_run and sampled_seconds < MAX_SECONDS:
            return None  # The short run's extra samples would look like more busy cores.
        if frequency == options.frequency or not has_live_target(options):
            return None
        note = f"switched to about {frequency} Hz, which suits the number of busy cores"
        return Restart(note, replace(options, frequency=frequency))

    def check_coverage(self, options: Sampling, rewriter: Rewriter) -> Restart | None:
        """Switch to sampling all CPUs if most threads exit before their first sample."""
        attr = rewriter.attr
        if self.all_cpus or not samples_cpu_time(options) or attr is None:
            return None
        if not rewriter.exited:
            return None  # No thread has exited, so short-lived threads are not the problem.
        cpu_seconds = sum(
            cpu_seconds_with_children(pid, attr.exclude_kernel) for pid in options.pids
        )
        samples = rewriter.forwarded + rewriter.lost
        self.coverage.add(cpu_seconds, samples / options.actual_frequency)
        if not self.coverage.is_poor or not self._may_sample_all_cpus:
            return None
        self.all_cpus = self._needs_all_cpus = True
        return Restart(_ALL_CPUS_NOTE, options)

    def check_crowding(
        self, options: Sampling, rewriter: Rewriter, sampled_seconds: float
    ) -> Restart | None:
        """Return a `Restart` if sampling all CPUs copies too many stacks per second.

        The restart switches to frame pointers, or to sampling only the targets. Samples whose rate
        `check_frequency` already limits are not counted.
        """
        is_fixed_machine = EVERY_PID in options.pids and not options.may_lower_frequency
        unbounded = rewriter.samples - (0 if is_fixed_machine else rewriter.forwarded)
        samples = _with_lost(unbounded, rewriter)
        seconds_before, samples_before = self._unbounded_samples_before
        self._unbounded_samples_before = sampled_seconds, samples
        if self._has_short_run and seconds_before < MAX_SECONDS:
            return None  # The short run's extra samples would look like more busy CPUs.
        rate = (samples - samples_before) / max(sampled_seconds - seconds_before, CHECK_INTERVAL)
        if not is_crowded(rate) or not has_live_target(options):
            return None
        if self._needs_all_cpus:
            return Restart(_CROWDED_NOTE, options) if self._unwinding.leave_dwarf() else None
        if self.all_cpus and samples_cpu_time(options):
            self.all_cpus = False
            return Restart(_THREADS_NOTE, options)
        return None

    def check_process_starts(self, options: Sampling) -> Restart | None:
        """Return a `Restart` without DWARF if the machine starts too many processes per second."""
        is_storm = self._process_log.start_rate > MAX_DWARF_STARTS_PER_SECOND
        return Restart(_STORM_NOTE, options) if is_storm and self._unwinding.leave_dwarf() else None

    def check_script_memory(
        self, options: Sampling, rewriter: Rewriter, script_pid: int, sampled_seconds: float
    ) -> Restart | None:
        """Return a `Restart` if perf script's memory has grown too much."""
        memory = self._script_memory
        memory.add(sampled_seconds, private_memory(script_pid), rewriter.exited)
        needs_restart = memory.is_over_limit or (memory.has_leaked and not self._is_reported_whole)
        return (
            Restart(_MEMORY_NOTE, options) if needs_restart and has_live_target(options) else None
        )


def _with_lost(samples: int, rewriter: Rewriter) -> float:
    return samples * (1 + rewriter.lost / max(1, rewriter.records))


def samples_cpu_time(options: Sampling) -> bool:
    """Return whether the sample count can be compared with the targets' CPU time.

    That requires the default event, sampled at a frequency, in specific processes.
    """
    return not options.event and not options.period and options.pids != (EVERY_PID,)


def has_live_target(options: Sampling) -> bool:
    """Return whether any target is alive.

    If none is, perf must not be restarted, because that would lose the last samples.
    """
    return any(map(can_be_sampled, options.pids))
