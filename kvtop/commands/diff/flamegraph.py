"""Draws a comparison as a differential flamegraph."""

from __future__ import annotations

from msgspec.structs import replace

from kvtop import __version__
from kvtop.commands.diff.comparison import Comparison
from kvtop.commands.diff.functions import Basis
from kvtop.commands.diff.metrics import MIN_NOTABLE_RATIO, Judgment
from kvtop.commands.diff.text import rate_unit
from kvtop.formats.svg.diff import DiffMeta, Rates, write_svg_diff
from kvtop.formats.svg.write import SvgView
from kvtop.model.profile.model import ProfileMeta


def comparison_title(comparison: Comparison) -> str:
    """Return the names of the compared files, as in ``old.kvtop → new.kvtop``."""
    return " → ".join(_side_names(comparison))


def differential_flamegraph(comparison: Comparison, headline: str, inverted: bool = False) -> str:
    """Return the SVG file, whose boxes are as wide as on the slower side.

    The faster side has little or nothing left of the time that was saved. Both need samples.
    """
    pair = comparison.pair
    before, after = pair.whole_stacks
    before_seconds, after_seconds = (sum(run.seconds for run in side) for side in pair.sides)
    old, new = pair.before[0], pair.after[0]
    meta = ProfileMeta(
        title=comparison_title(comparison),
        host=new.host,
        kernel=new.kernel,
        event=new.event if old.event == new.event else f"{old.event} → {new.event}",
        version=__version__,
        unit=new.unit,
    )
    diff = DiffMeta(
        *_side_names(comparison),
        (before_seconds, after_seconds),
        sampling=pair.period_ratio or 1.0,
        headline=headline,
        noise=comparison.noise,
        has_widths_of_before=_is_before_slower(comparison),
    )
    if comparison.basis is not Basis.SHARE and all(comparison.total_rates):
        unit = rate_unit(comparison)
        before_rate, after_rate = (rate * unit.scale for rate in comparison.total_rates)
        divisors = sum(before.values()) / before_rate, sum(after.values()) / after_rate
        diff = replace(diff, normalise="time", rates=Rates(divisors, unit.suffix))
    view = SvgView(inverted, all_frames=pair.everything)
    return write_svg_diff({"": before}, {"": after}, pair.table, meta, diff, view)


def _side_names(comparison: Comparison) -> tuple[str, str]:
    before, after = (", ".join(run.name for run in side) for side in comparison.pair.sides)
    return before, after


def _is_before_slower(comparison: Comparison) -> bool:
    pair, conclusion = comparison.pair, comparison.conclusion
    if conclusion.judgment in (Judgment.BETTER, Judgment.WORSE):
        return conclusion.judgment is Judgment.BETTER
    if comparison.basis is not Basis.SHARE:
        return comparison.total_rates[0] > comparison.total_rates[1]
    before, after = (sum(counts.values()) for counts in pair.whole_stacks)
    ratio = before / (after * (pair.period_ratio or 1.0))
    if conclusion.culprit is not None and 1 / MIN_NOTABLE_RATIO < ratio < MIN_NOTABLE_RATIO:
        return conclusion.culprit.function.total_time.delta < 0
    return ratio > 1
