"""The input of a report: a profile, and the other data of a recording or a fleet."""

from __future__ import annotations

from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.fleet import FleetDetails
from kvtop.analysis.profiles import Measure, profile_of
from kvtop.formats.model import RecordedProfile, measures_cpu_time
from kvtop.formats.recording.meta import RecordingMeta
from kvtop.formats.run import without_default_labels
from kvtop.model.events import WALL_CLOCK
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.units import SAMPLES_UNIT
from kvtop.model.state.run_state import RunState


class RecordedRun(Struct):
    """The data that only a recording has. ``start`` and ``end`` are monotonic times."""

    meta: RecordingMeta
    state: RunState
    start: float
    end: float

    @property
    def seconds(self) -> float:
        """The length of the run. See `RunState.run_span`."""
        start, end = self.state.run_span(self.start, self.end)
        return end - start

    @property
    def unix_start(self) -> float:
        """The Unix time at which the data starts.

        This can be before recording began, because a recording may include buffered history.
        """
        return self.state.wall_time(self.start)

    def profile(self, measure: Measure) -> Profile:
        """Return the run's profile, with a server's workers grouped under one command name."""
        profile = profile_of(self.state, measure=measure)
        threads = without_default_labels(self.state, profile.counts_by_thread)
        return replace(profile, counts_by_thread=threads)


class ReportInput(Struct, dict=True):
    """The input of a report."""

    path: str
    name: str
    profile: Profile
    recorded: RecordedRun | None = None
    fleet: FleetDetails | None = None

    @property
    def table(self) -> StackTable:
        """The table that resolves stack IDs."""
        return self.profile.table

    @property
    def unit(self) -> str:
        """The unit of the stack counts."""
        return self.profile.meta.unit

    @property
    def counted_event(self) -> str:
        """The sampled event, such as ``page-faults``; empty if the samples measure time."""
        event = self.profile.meta.event
        if self.unit != SAMPLES_UNIT or event == WALL_CLOCK or measures_cpu_time(event):
            return ""
        return event

    @cached_property
    def samples_per_weight(self) -> float:
        """The factor that converts a weight to a sample count; 0 if that count is unknown."""
        if self.recorded is not None:
            return 1.0
        return self.profile.sample_count / (self.profile.total or 1)

    @property
    def seconds(self) -> float:
        """The time that the samples cover, or 0 if it is unknown."""
        return self.profile.duration

    @property
    def notes(self) -> list[str]:
        """Warnings from reading the file, as sentences without a final period."""
        profile = self.profile
        return profile.recording.notes if isinstance(profile, RecordedProfile) else profile.notes

    @property
    def native(self) -> Profile:
        """The profile with perf's native stacks. It differs from `profile` only for a recording."""
        if self.recorded is None:
            return self.profile
        return self.recorded.profile(Measure.NATIVE)
