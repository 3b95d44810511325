"""Renders a profile in the format that the suffix of a file name selects."""

from __future__ import annotations

from enum import StrEnum

from kvtop.formats.differences import fallen_and_risen, is_difference, split_by_sign
from kvtop.formats.firefox import write_firefox, write_firefox_fold
from kvtop.formats.folded import write_folded, write_folded_diff
from kvtop.formats.model import ExportData
from kvtop.formats.pprof import write_pprof
from kvtop.formats.speedscope import write_speedscope
from kvtop.formats.svg.diff import write_svg_delta
from kvtop.formats.svg.write import write_svg
from kvtop.formats.units import split_unit


class OutputFormat(StrEnum):
    SVG = "svg"
    FOLDED = "folded"
    SPEEDSCOPE = "speedscope"
    PPROF = "pprof"
    FIREFOX = "firefox"
    TRACE = "trace"
    """For recordings only; `kvtop.formats.chrome_trace` writes it."""


_SUFFIXES = {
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


def format_for_filename(name: str) -> OutputFormat | None:
    return next((form for end, form in _SUFFIXES.items() if name.lower().endswith(end)), None)


def render(form: OutputFormat, content: ExportData) -> bytes:
    groups, table, meta = content.groups, content.table, content.meta
    net = is_difference(groups)
    if form is OutputFormat.SVG:
        write = write_svg_delta if net else write_svg
        return write(groups, table, meta, content.view).encode()
    _, parts = split_unit(meta.unit)
    if form is OutputFormat.FOLDED and net:
        return write_folded_diff(*fallen_and_risen(groups), table, parts).encode()
    if form is OutputFormat.FOLDED:
        folds = groups.items()
        return "".join(write_folded(fold, table, name, parts) for name, fold in folds).encode()
    if form is OutputFormat.SPEEDSCOPE:
        groups = split_by_sign(groups) if net else groups
        exporter = f"kvtop {meta.version}".strip()
        return write_speedscope(groups, table, meta.title, meta.unit, exporter).encode()
    if form is OutputFormat.PPROF:
        return write_pprof(content)
    return _firefox(content).encode()


def _firefox(content: ExportData) -> str:
    """Write the times of the samples too, where the samples are what is shown."""
    groups, meta, ring = content.groups, content.meta, content.ring
    shown = sum(sum(fold.values()) for fold in groups.values())
    in_samples = ring is not None and len(ring) == shown
    if ring is None or not (in_samples or shown == sum(s.period for s, *_ in ring.iter_samples())):
        return write_firefox_fold(groups, content.table, meta.title, meta.unit)
    first = ring.first_time or 0.0
    offset = content.start - first if content.start else 0.0
    interval = content.duration / max(len(ring), 1)
    return write_firefox(ring, meta.title, offset, interval, "" if in_samples else meta.unit)
