"""The time that the profile views show: a moving window or a fixed range, in monotonic seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf, nextafter

from kvtop.profile.ring import SampleFilter, SampleRing

WINDOWS = (5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0)  # seconds


@dataclass(frozen=True, slots=True)
class TimeRange:
    """From ``start`` up to, and without, ``end``."""

    start: float
    end: float

    def __post_init__(self) -> None:
        if not self.start < self.end:
            raise ValueError(f"a range from {self.start} to {self.end} holds no moment")

    @property
    def last(self) -> float:
        """The last moment inside, for filters whose end counts."""
        return nextafter(self.end, -inf)


@dataclass(frozen=True, slots=True)
class Scope:
    """A fixed ``range`` if there is one, else the last ``window`` seconds."""

    window: float = 30.0
    range: TimeRange | None = None
    all_frames: bool = False
    """Whether libraries, C, kernel and interpreter are shown, not the program's functions alone."""

    def bounds(self, newest: float | None) -> tuple[float | None, float | None]:
        """The first and the last moment, both included; None where it is open."""
        if self.range is not None:
            return self.range.start, self.range.last
        if newest is None:
            return None, None
        return (-inf, inf) if self == WHOLE_RUN else (newest - self.window, newest)

    def filter(self, newest: float | None, label: str | None = None) -> SampleFilter:
        start, end = self.bounds(newest)
        return SampleFilter(start, end, None if label is None else frozenset((label,)))

    def limited_to(self, chosen: TimeRange | None) -> Scope:
        """The scope with a fixed range; with None it is a moving window again."""
        return replace(self, range=chosen)

    def longer(self) -> Scope:
        """Choose the next longer window; a fixed range keeps its end."""
        return self._as_long(min((w for w in WINDOWS if w > self.window), default=self.window))

    def shorter(self) -> Scope:
        return self._as_long(max((w for w in WINDOWS if w < self.window), default=self.window))

    def _as_long(self, window: float) -> Scope:
        chosen = self.range
        if chosen is not None:
            chosen = TimeRange(chosen.end - window, chosen.end)
        return replace(self, window=window, range=chosen)


WHOLE_RUN = Scope(window=inf)
_NS_PER_MS = 1_000_000


def to_milliseconds(counts: Mapping[int, int]) -> dict[int, int]:
    """Round nanoseconds to milliseconds; what rounding takes from one stack goes to the next."""
    rounded: dict[int, int] = {}
    rest_ns = _NS_PER_MS // 2
    for stack in sorted(counts):
        ms, rest_ns = divmod(counts[stack] + rest_ns, _NS_PER_MS)
        if ms:
            rounded[stack] = ms
    return rounded


def shown_event(ring: SampleRing) -> str:
    return ring.event or next(iter(ring.events), "")


def is_clock_event(event: str) -> bool:
    """Whether the event's periods are nanoseconds of CPU time."""
    return event.partition(":")[0] in ("cpu-clock", "task-clock")
