"""Decides when ``perf script`` has grown so much that it should be restarted.

perf script keeps about 1 kB for each exited thread until its ID is reused, even after
`ExitedProcesses` has freed the mappings. Two limits apply: a low one for a slow leak in a long run,
and a high one that holds from the first second.

Only steady growth counts, not total size. Symbol tables may take hundreds of MB, but they are
loaded early or in a few large steps, and a restart would only load them again.
"""

from __future__ import annotations

_WARM_UP_SECONDS = 300.0
"""Initial period in which a slow leak is ignored, while perf script loads symbol tables. This also
spaces out restarts, which each leave a gap and empty the raw sample buffer."""
_MAX_STEP_BYTES = 1 << 20
"""Cap on how much growth is counted per second as a slow leak, and per exited thread towards the
high limit, so that loading a large symbol table does not cause a restart.
"""
_MAX_GROWTH_BYTES = 24 << 20
"""The limit on a slow leak, which is about perf script's initial size for a small target."""
_MAX_GROWTH_BY_EXITS_BYTES = 192 << 20
"""The limit on growth while threads exit. A fork storm takes minutes to reach it, unless the parent
has thousands of mappings."""


class ScriptMemory:
    """Tracks the steady memory growth of one ``perf script`` process."""

    def __init__(self) -> None:
        self._peak_bytes = 0
        self._exited_threads = 0
        self._growth_bytes = 0
        self._growth_by_exits_bytes = 0

    def add(self, sampled_seconds: float, private_bytes: int, exited_threads: int) -> None:
        """Record perf script's memory use, and the exits so far. Call this once a second."""
        step = max(0, private_bytes - self._peak_bytes)
        new_exits = exited_threads - self._exited_threads
        self._peak_bytes += step
        self._exited_threads = exited_threads
        self._growth_by_exits_bytes += min(step, new_exits * _MAX_STEP_BYTES)
        if sampled_seconds >= _WARM_UP_SECONDS:
            self._growth_bytes += min(step, _MAX_STEP_BYTES)

    @property
    def has_leaked(self) -> bool:
        """Whether a restart is worth its sampling gap, in a run that goes on indefinitely."""
        return self._growth_bytes > _MAX_GROWTH_BYTES

    @property
    def is_over_limit(self) -> bool:
        """Whether perf script must be restarted in any kind of run."""
        return self._growth_by_exits_bytes > _MAX_GROWTH_BY_EXITS_BYTES
