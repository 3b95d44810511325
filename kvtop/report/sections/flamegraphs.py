"""The flamegraphs of a report: CPU time, native stacks, and off-CPU time."""

from __future__ import annotations

from msgspec.structs import replace

from kvtop.analysis.profiles import Measure
from kvtop.formats.model import flamegraph_split
from kvtop.formats.svg.write import SvgView, write_svg
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.scope import to_milliseconds
from kvtop.model.profile.tree import Groups
from kvtop.report.blocks import Block, EmbeddedSvg
from kvtop.report.inputs import ReportInput

_VIEW = SvgView(inverted=True)
"""The flamegraph options for reports. The root is at the top, because a page is read downward."""
_ON_CPU_CAPTION = (
    "A frame's width is its share. Click to zoom, / to search, Esc to go back. "
    "Start-up, interpreter and wrapper frames are hidden until you press a."
)
_OFF_CPU_CAPTION = "Where threads waited, other than while idle, weighted by time."


def on_cpu(source: ReportInput) -> list[Block]:
    """Return the on-CPU flamegraph."""
    if not source.profile.counts:
        return []
    return [
        _on_cpu(source, "On-CPU", source.profile.positive_groups(flamegraph_split(source.profile)))
    ]


def others(source: ReportInput) -> list[Block]:
    """Return the flamegraphs that follow the main one: native stacks (if different) and off-CPU."""
    if not source.native.counts or source.native.counts == source.profile.counts:
        return _off_cpu(source)
    groups = source.native.positive_groups(flamegraph_split(source.profile))
    return [_on_cpu(source, "On-CPU: native and kernel frames", groups), *_off_cpu(source)]


def _on_cpu(source: ReportInput, title: str, groups: Groups) -> EmbeddedSvg:
    if len(groups) == 1:  # A single process needs no frame of its own.
        groups = {"": next(iter(groups.values()))}
    svg = write_svg(groups, source.table, _meta(source, title), _VIEW)
    return EmbeddedSvg(title, _ON_CPU_CAPTION, svg)


def _off_cpu(source: ReportInput) -> list[Block]:
    if source.recorded is None:
        return []
    nanoseconds = source.recorded.profile(Measure.WAIT).groups(flamegraph_split(source.profile))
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
