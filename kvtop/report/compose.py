"""Puts a report together from its sections, and says what its file does not have."""

from __future__ import annotations

import shlex

from kvtop import __version__
from kvtop.diagnosis.model import Diagnosis
from kvtop.report.blocks import Block, Code, Report, Section, Text
from kvtop.report.figures import figure_blocks, tiles
from kvtop.report.flames import flame_blocks
from kvtop.report.hot import diagnosis_of, hot_blocks, layer_blocks, request_blocks
from kvtop.report.method import method_blocks
from kvtop.report.source import ReportInput
from kvtop.report.structure import date, environment_blocks, structure_blocks
from kvtop.report.tools import tool_parts
from kvtop.util.formatting import span_text


def compose(
    material: ReportInput, title: str = "", flames: bool = True, diagnosis: Diagnosis | None = None
) -> Report:
    """Make the report of a file, with this diagnosis or else that of all its time."""
    recorded = material.recorded
    flame, more_flames = flame_blocks(material) if flames else ((), ())
    shown: list[tuple[str, str, tuple[Block, ...]]] = [("flame", "Flamegraph", flame)]
    if recorded is not None:
        shown.append(("figures", "Figures", figure_blocks(recorded)))
    details: list[tuple[str, str, tuple[Block, ...]]] = []
    if material.counts:
        details += [
            ("hot", "Hot functions", hot_blocks(material)),
            ("layers", "Layers", layer_blocks(material)),
        ]
    details.append(("requests", "The slowest request", request_blocks(material)))
    details.append(("flames", "More flamegraphs", more_flames))
    if recorded is not None:
        details += tool_parts(recorded)
        details.append(("target", "The target", structure_blocks(recorded)))
    details += [
        ("ran", "What ran, and on what", environment_blocks(material)),
        ("method", "How it was measured", method_blocks(material)),
        ("again", "To do it again", _again(material)),
    ]
    sections = [Section(id, name, blocks, closed=False) for id, name, blocks in shown if blocks]
    sections += [Section(id, name, blocks) for id, name, blocks in details if blocks]
    title_of_file = (material.profile.meta if recorded is None else recorded.meta.run).title
    return Report(
        title or title_of_file or material.name,
        _subtitle(material),
        diagnosis or diagnosis_of(material),
        tiles=tiles(material),
        sections=tuple(sections),
        made=f"Made by kvtop {__version__} of {material.name}. Every figure is from that file.",
        left_out=_left_out(material),
    )


def _subtitle(material: ReportInput) -> str:
    recorded = material.recorded
    if recorded is None:
        return "a profile" + (f" of {span_text(material.seconds)}" if material.seconds else "")
    host = f" on {recorded.meta.host}" if recorded.meta.host else ""
    return f"{span_text(recorded.seconds)} from {date(recorded.wall)}{host}"


def _left_out(material: ReportInput) -> tuple[str, ...]:
    notes = [f"{note}." for note in material.notes]
    if material.recorded is None:
        notes.append(
            "This file has stacks alone: the life of the target, throughput, latency, counters "
            "and off-CPU time are left out. kvtop run --record FILE has them."
        )
    elif not material.counts:
        notes.append("It holds no samples: hot spots, layers and flamegraphs are left out.")
    return tuple(notes)


def _again(material: ReportInput) -> tuple[Block, ...]:
    path = shlex.quote(material.path)
    report = f"kvtop report {path} -o report.html"
    if material.recorded is None:
        command = material.profile.meta.command
        return (Code((*((command,) if command else ()), f"kvtop view {path}", report)),)
    command = shlex.join(material.recorded.meta.command)
    lines = (command, f"kvtop replay {path}", report)
    targets = material.recorded.meta.targets
    if not targets or material.recorded.meta.run.has_cluster:
        return (Code(lines),)
    return (Code(lines), Text("What was profiled:"), Code(targets))
