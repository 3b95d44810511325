"""Renders a profile in any supported output format, and maps file names to formats."""

from __future__ import annotations

from enum import StrEnum

from kvtop.formats.differences import decreases_and_increases, is_difference, split_by_sign
from kvtop.formats.firefox import write_firefox, write_firefox_counts
from kvtop.formats.folded import time_header, write_folded_diff, write_folded_groups
from kvtop.formats.model import ExportData
from kvtop.formats.pprof import write_pprof
from kvtop.formats.speedscope import write_speedscope
from kvtop.formats.svg.diff import write_svg_delta
from kvtop.formats.svg.write import write_svg
from kvtop.formats.units import split_unit
from kvtop.profile.ring import SampleRing


class OutputFormat(StrEnum):
    """A format that kvtop can write."""

    SVG = "svg"
    FOLDED = "folded"
    SPEEDSCOPE = "speedscope"
    PPROF = "pprof"
    FIREFOX = "firefox"
    TRACE = "trace"
    """For recordings only. It is written by `kvtop.formats.chrome_trace`, not by `render`."""


_FORMAT_BY_SUFFIX = {
    ".svg": OutputFormat.SVG,
    ".folded": OutputFormat.FOLDED,
    ".collapsed": OutputFormat.FOLDED,
    ".txt": OutputFormat.FOLDED,
    ".speedscope.json": OutputFormat.SPEEDSCOPE,
    ".speedscope": OutputFormat.SPEEDSCOPE,
    ".pb.gz": OutputFormat.PPROF,
    ".pprof": OutputFormat.PPROF,
    ".firefox.json": OutputFormat.FIREFOX,
    ".trace.json": OutputFormat.TRACE,
}
KNOWN_SUFFIXES = ".svg, .folded, .speedscope.json, .pb.gz, .firefox.json, .trace.json"
"""The preferred suffix of each format, for help and error messages."""


def format_for_filename(name: str) -> OutputFormat | None:
    """Return the format that a file name's suffix selects, or None if the suffix is unknown."""
    for suffix, output_format in _FORMAT_BY_SUFFIX.items():
        if name.lower().endswith(suffix):
            return output_format
    return None


def render(output_format: OutputFormat, data: ExportData) -> bytes:
    """Return the contents of a file in the given format."""
    if output_format is OutputFormat.SVG:
        return _render_svg(data).encode()
    if output_format is OutputFormat.FOLDED:
        return _render_folded(data).encode()
    if output_format is OutputFormat.SPEEDSCOPE:
        return _render_speedscope(data).encode()
    if output_format is OutputFormat.PPROF:
        return write_pprof(data)
    return _render_firefox(data).encode()


def _render_svg(data: ExportData) -> str:
    write = write_svg_delta if is_difference(data.groups) else write_svg
    return write(data.groups, data.table, data.meta, data.view)


def _render_folded(data: ExportData) -> str:
    _, divisor = split_unit(data.meta.unit)
    if is_difference(data.groups):
        return write_folded_diff(*decreases_and_increases(data.groups), data.table, divisor)
    samples = sum(sum(counts.values()) for counts in data.samples.values())
    header = time_header(data.meta.unit, samples)
    return header + write_folded_groups(data.groups, data.table, divisor)


def _render_speedscope(data: ExportData) -> str:
    groups = split_by_sign(data.groups) if is_difference(data.groups) else data.groups
    exporter = f"kvtop {data.meta.version}".strip()
    return write_speedscope(groups, data.table, data.meta.title, data.meta.unit, exporter)


def _render_firefox(data: ExportData) -> str:
    """Write individual samples if they add up to the exported weights, else only the counts."""
    ring = data.ring
    if ring is not None:
        total = sum(sum(counts.values()) for counts in data.groups.values())
        if total == len(ring):
            return _render_firefox_samples(data, ring, period_unit="")
        if total == sum(sample.period for sample, _, _ in ring.iter_samples()):
            return _render_firefox_samples(data, ring, period_unit=data.meta.unit)
    return write_firefox_counts(data.groups, data.table, data.meta.title, data.meta.unit)


def _render_firefox_samples(data: ExportData, ring: SampleRing, period_unit: str) -> str:
    wall_offset = data.start - (ring.first_time or 0.0) if data.start else 0.0
    interval = data.duration / max(len(ring), 1)
    return write_firefox(ring, data.meta.title, wall_offset, interval, period_unit)
