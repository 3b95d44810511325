"""Opens the file that a report is made of: a recording, or a profile of another program."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvtop.formats.model import Profile, Split
from kvtop.formats.read import open_run
from kvtop.profile.layers import Rule
from kvtop.profile.ring import ALL_SAMPLES, GroupKey
from kvtop.profile.stacks import StackTable, merge_counts
from kvtop.profile.tree import Groups
from kvtop.recording.meta import RecordingMeta
from kvtop.state.run_state import RunState


@dataclass(slots=True)
class Recorded:
    """What only a run of kvtop has; ``start`` and ``end`` are monotonic times of its events."""

    meta: RecordingMeta
    state: RunState
    start: float
    end: float

    @property
    def seconds(self) -> float:
        return self.end - self.start

    @property
    def wall(self) -> float:
        """Unix time of ``start``: a recording may begin with what was held from before it."""
        return self.state.wall_time(self.start)


@dataclass(slots=True)
class ReportInput:
    """Everything that a report is made of.

    ``groups`` are folds (stack id -> weight in ``unit``) of what ran, by target or command.
    """

    path: str
    name: str
    profile: Profile
    rules: Sequence[Rule]
    groups: Groups
    recorded: Recorded | None = None

    @property
    def table(self) -> StackTable:
        return self.profile.table

    @property
    def unit(self) -> str:
        return self.profile.meta.unit

    @property
    def seconds(self) -> float:
        """The time that the groups cover; 0 where unknown."""
        return self.profile.duration

    @property
    def notes(self) -> list[str]:
        """Sentences without their stop."""
        recording = self.profile.recording
        return self.profile.notes if recording is None else recording.notes

    @property
    def counts(self) -> dict[int, int]:
        return merge_counts(self.groups.values())


def open_material(path: str, rules: Sequence[Rule]) -> ReportInput:
    """Read the file; ProfileError says in a sentence why not."""
    profile = open_run(path)
    material = ReportInput(
        path, Path(path).name, profile, rules, profile.positive_groups(Split.COMMAND)
    )
    state, recording = profile.state, profile.recording
    if state is not None and recording is not None:
        # Layers and findings are also of targets that ended before the recording did.
        all_targets = {target.label: target for target in state.all_targets.values()}
        state.targets = all_targets | state.targets
        material.groups = state.ring.stack_counts_by(ALL_SAMPLES, GroupKey.LABEL)
        material.recorded = Recorded(recording.meta, state, *recording.span)
    return material
