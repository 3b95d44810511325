"""The flamegraphs of a report: application frames, all frames, and off-CPU time."""

from __future__ import annotations

from msgspec.structs import replace

from kvtop.analysis.functions.tables import shown_stacks
from kvtop.analysis.profiles import Measure
from kvtop.formats.svg.write import SvgView, write_svg
from kvtop.model.profile.model import ProfileMeta, Split
from kvtop.model.profile.scope import to_milliseconds
from kvtop.model.profile.stacks import remap_counts
from kvtop.model.profile.tree import Groups
from kvtop.report.blocks import Block, EmbeddedSvg
from kvtop.report.inputs import ReportInput

_VIEW = SvgView(inverted=True, show_runtime=False)
"""The root is at the top, because a page is read downwards."""
_ON_CPU_CAPTION = "A frame's width is its share. Click to zoom, / to search, Esc to go back."
_OFF_CPU_CAPTION = "Where threads waited, other than while idle, weighted by time."


def application(source: ReportInput) -> list[Block]:
    """Return the on-CPU flamegraph, reduced to application frames."""
    if not source.profile.counts:
        return []
    shown = shown_stacks(source.table, source.profile.counts)
    by_command = source.profile.positive_groups(Split.COMMAND)
    groups = {name: remap_counts(counts, shown) for name, counts in by_command.items()}
    return [_on_cpu(source, "On-CPU: application frames", groups)]


def others(source: ReportInput) -> list[Block]:
    """Return the on-CPU flamegraph with all frames, and the off-CPU flamegraph."""
    groups = source.native.positive_groups(Split.COMMAND)
    all_frames = [_on_cpu(source, "On-CPU: all frames", groups)] if groups else []
    return [*all_frames, *_off_cpu(source)]


def _on_cpu(source: ReportInput, title: str, groups: Groups) -> EmbeddedSvg:
    if len(groups) == 1:  # A single process needs no frame of its own.
        groups = {"": next(iter(groups.values()))}
    svg = write_svg(groups, source.table, _meta(source, title), _VIEW)
    return EmbeddedSvg(title, _ON_CPU_CAPTION, svg)


def _off_cpu(source: ReportInput) -> list[Block]:
    if source.recorded is None:
        return []
    nanoseconds = source.recorded.profile(Measure.WAIT).groups(Split.COMMAND)
    milliseconds = {name: to_milliseconds(counts) for name, counts in nanoseconds.items()}
    groups = {name: counts for name, counts in milliseconds.items() if counts}
    if not groups:
        return []
    title = "Off-CPU"
    meta = replace(_meta(source, title), unit="ms", event="waiting", frequency="")
    return [EmbeddedSvg(title, _OFF_CPU_CAPTION, write_svg(groups, source.table, meta, _VIEW))]


def _meta(source: ReportInput, title: str) -> ProfileMeta:
    subject = source.profile.meta.title if source.recorded is not None else source.name
    return replace(source.profile.meta, title=f"{title} ({subject})")
