"""The flamegraphs of a report: of the time on a CPU, and of waits."""

from __future__ import annotations

from dataclasses import replace
from math import inf

from kvtop.analysis.app_frames import AppStacks
from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.formats.svg.write import SvgMeta, SvgView, write_svg
from kvtop.profile.ring import ALL_SAMPLES, GroupKey, group_counts
from kvtop.profile.scope import to_milliseconds
from kvtop.profile.tree import Groups
from kvtop.report.blocks import Block, Flame
from kvtop.report.source import ReportInput
from kvtop.util.formatting import span_text

_VIEW = SvgView(inverted=True, show_runtime=False)
"""The root on top: a page is read downwards."""


def flame_blocks(material: ReportInput) -> tuple[tuple[Block, ...], tuple[Block, ...]]:
    """The program's flamegraph; and the others, of all code on the CPU and of waits."""
    if not material.counts:
        return (), _off_cpu(material)
    own = AppStacks(material.table)
    program = {name: own.reduce(counts) for name, counts in _named_groups(material).items()}
    everything = _on_cpu(material, "Everything on the CPU", material.groups)
    own_code = _on_cpu(material, "The program on the CPU", program)
    return (own_code,), (everything, *_off_cpu(material))


def _on_cpu(material: ReportInput, title: str, groups: Groups) -> Flame:
    if len(groups) == 1:
        groups = {"": next(iter(groups.values()))}
    svg = write_svg(groups, material.table, _meta(material, title), _VIEW)
    text = "A box is as wide as its share; click zooms, / searches, Esc goes back."
    return Flame(title, text, svg)


def _named_groups(material: ReportInput) -> Groups:
    """Samples by target, with the names of Python's functions, which perf may not know."""
    if material.recorded is None:
        return material.groups
    state = material.recorded.state
    return group_counts(merged_stacks(state.ring, state.runtime_samples).threads, GroupKey.LABEL)


def _meta(material: ReportInput, title: str, unit: str = "") -> SvgMeta:
    unit = unit or material.unit
    subject = material.profile.meta.title if material.recorded is not None else material.name
    return replace(material.profile.meta, title=f"{title}: {subject}", unit=unit)


def _off_cpu(material: ReportInput) -> tuple[Block, ...]:
    if material.recorded is None:
        return ()
    waits = material.recorded.state.waits
    folds = waits.ring.stack_counts_by(ALL_SAMPLES, GroupKey.LABEL, "period")
    groups = {name: kept for name, fold in folds.items() if (kept := to_milliseconds(fold))}
    if not groups:
        return ()
    window = span_text(waits.recorded(-inf, inf))
    meta = replace(
        _meta(material, "Off the CPU", "ms"), event="waiting", frequency="", window=window
    )
    svg = write_svg(groups, material.table, meta, _VIEW)
    text = "Where threads waited, by time; the last frames are the kernel's."
    return (Flame("Off the CPU", text, svg),)
