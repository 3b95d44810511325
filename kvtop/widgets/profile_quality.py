"""Says what is wrong with the samples, why, and how to fix it: one line, or all of it."""

from __future__ import annotations

import os
from collections import deque

from kvtop.events import (
    ENOUGH_SAMPLES,
    PYTHON_SAMPLER,
    Health,
    PipelineStats,
    StackIssue,
    StackIssueKind,
)
from kvtop.state.run_state import RunState
from kvtop.util.formatting import count, percent_text, size_text
from kvtop.util.sanitize import safe_text

_SERIOUS_PERCENT = 5.0
_MIN_SHARE_NAMELESS = 0.2
_GROUPS = {
    StackIssueKind.LOST: "Lost samples",
    StackIssueKind.TRUNCATED: "Cut stacks: they do not reach their thread's start",
    StackIssueKind.MISSING_CALLER: "Callers that frame pointers skip",
    StackIssueKind.UNSYMBOLIZED_LEAF: "No name: of the function that ran",
    StackIssueKind.UNSYMBOLIZED_CALLER: "Callers without a name",
}


class ProfileQuality:
    """Follows the flaws of the samples; call ``update`` now and then.

    `PipelineStats` count from the start of the sampling. Those of the last 30 seconds are kept: the
    newest less the oldest are the flaws of now.
    """

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._recent: deque[PipelineStats] = deque(maxlen=256)

    def update(self) -> None:
        stats, recent = self._state.pipeline, self._recent
        if stats is None or (recent and recent[-1] is stats):
            return
        if recent and (
            stats.samples < recent[-1].samples or stats.call_graph != recent[-1].call_graph
        ):
            # Stacks are unwound in another way now: the old flaws no longer count.
            recent.clear()
        recent.append(stats)
        while (
            stats.time - recent[0].time > 30.0
            and stats.samples - recent[1].samples >= ENOUGH_SAMPLES
        ):
            recent.popleft()

    def _increase_of(self, field: str) -> int:
        """How much a count has grown lately; all of it if there is one reading only."""
        if not self._recent:
            return 0
        newest = int(getattr(self._recent[-1], field))
        return newest - getattr(self._recent[0], field) if len(self._recent) > 1 else newest

    def flaws(self) -> list[tuple[float, StackIssue]]:
        """The flaws of the samples, each with its percentage, the most frequent first."""
        samples = self._increase_of("samples")
        if samples < ENOUGH_SAMPLES:
            return []
        earlier_flaws = self._recent[0].stack_issues if len(self._recent) > 1 else ()
        before = {(flaw.kind, flaw.object): flaw.samples for flaw in earlier_flaws}
        shares = []
        for flaw in self._recent[-1].stack_issues:
            flawed = flaw.samples - before.get((flaw.kind, flaw.object), 0)
            # Lost samples are not among those that arrived.
            all_samples = samples + flawed if flaw.kind is StackIssueKind.LOST else samples
            if flawed > 0:
                shares.append((100 * flawed / all_samples, flaw))
        return sorted(shares, key=lambda share_and_flaw: -share_and_flaw[0])

    def problem(self, nameless: float = 1.0) -> str:
        """One sentence with the remedy where something serious is missing, else ''.

        ``nameless`` is the part (0..1) of the time that was spent in functions without a name.
        """
        state = self._state
        for host in state.hosts.values():
            if not host.connected:
                return safe_text(f"{host.host} is missing: {host.reason}", 300)
        status = state.health("perf_record")
        ended_with_samples = state.ended is not None and state.ring.last_time is not None
        if (
            status.health is Health.UNAVAILABLE
            and not state.is_perf_starting
            and not ended_with_samples
        ):
            return safe_text(status.reason, 300)
        for runtime in ("java", "node", PYTHON_SAMPLER):
            if state.health(runtime).health is Health.UNAVAILABLE:
                return safe_text(state.health(runtime).reason, 300)
        for share, flaw in self.flaws():
            lacks_name = flaw.kind in (
                StackIssueKind.UNSYMBOLIZED_LEAF,
                StackIssueKind.UNSYMBOLIZED_CALLER,
            )
            if share > _SERIOUS_PERCENT and not (lacks_name and nameless < _MIN_SHARE_NAMELESS):
                text = f"{share:.0f}% {flaw.kind.label}: {flaw.cause}; {flaw.hint}"
                return safe_text(text, 300)
        return ""

    def text(self) -> str:
        """Everything known about the quality of the profile, as lines."""
        state, stats = self._state, self._state.pipeline
        if stats is None:
            return self.problem() or "There are no samples yet."
        lines = [
            f"{safe_text(stats.event)} @ {stats.rate_text}, stacks by {stats.call_graph}",
            f"{count(state.sample_rate.last)} samples a second, {count(stats.lost)} lost",
        ]
        if stats.event.endswith(":u"):
            lines.append(
                "The kernel's part is not sampled: start kvtop with sudo, or run "
                "sudo sysctl kernel.perf_event_paranoid=1"
            )
        if (frames := state.info.python_frames) not in ("on", "off"):
            lines.append(f"Python functions: {safe_text(frames)}")
        if reason := state.health(PYTHON_SAMPLER).reason:
            lines.append(safe_text(reason, 300))
        lines += self._cost_lines()
        for kind, title in _GROUPS.items():
            flaws = [(share, flaw) for share, flaw in self.flaws() if flaw.kind is kind]
            lines += ["", title] if flaws else []
            lines += [
                safe_text(f"{percent_text(share / 100):>7}  {flaw.cause}: {flaw.hint}", 400)
                for share, flaw in flaws
            ]
        return "\n".join(lines)

    def _cost_lines(self) -> list[str]:
        lines, info = [], self._state.info
        if (own := self._state.overhead) is not None:
            cores = info.cpus or os.cpu_count() or 1
            lines.append(
                f"kvtop itself uses {own.cpu_percent:.0f}% of a core, of {cores} (perf "
                f"{own.perf_cpu_percent:.0f}%, Python sampler {own.sampler_cpu_percent:.0f}%)"
            )
        if len(self._recent) > 1:
            seconds = self._recent[-1].time - self._recent[0].time
            rate = self._increase_of("copied_bytes") / seconds if seconds > 0 else 0
            lines.append(f"The kernel copies {size_text(rate)}/s of stacks and registers for it")
            if times := self._increase_of("throttled"):
                lines.append(f"The kernel slowed the sampling down {count(times)} times")
            if (step := self._recent[-1].unwind_every) > 1:
                lines.append(f"CPU time is short: 1 in {step} samples is used, and counts for all")
        return lines
