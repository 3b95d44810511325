"""Writes a differential flamegraph as SVG: increases are red, and decreases are blue.

The file is like that of `kvtop.formats.svg.write`, with a second weight for every node. There are
two variants:

- `write_svg_diff` compares two profiles. Changes that may be sampling noise stay pale.
- `write_svg_delta` draws a profile whose weights are already differences. Its noise is unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import add

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.stacks.trim_stacks import trimmed_ids
from kvtop.formats.svg.boxes import layout_boxes, narrow_runs
from kvtop.formats.svg.static import Page, min_drawn_weight
from kvtop.formats.svg.write import (
    DEFAULT_VIEW,
    HIDDEN_FRAMES_NOTE,
    NOTE_SEPARATOR,
    SvgView,
    displayed_tree,
    embedded_profile,
    footer_notes,
    remap_groups,
    render_document,
    sanitize_meta,
    trimmed_columns,
)
from kvtop.model.profile.delta_profiles import decreases_and_increases
from kvtop.model.profile.diff import (
    COUNTING_NOISE,
    UNKNOWN_NOISE,
    Change,
    Comparator,
    Noise,
    Normalise,
    Side,
    aligned_trees,
    color_level,
)
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT, CallTree, Groups
from kvtop.model.profile.units import SAMPLES_UNIT
from kvtop.util.formatting import amount, amounts, span_text
from kvtop.util.sanitize import safe_text

_NOTABLE_SAMPLING_RATIO = 1.05
"""The ratio between two profiles' sampling rates at which the footer mentions the difference."""
_LEGEND_BY_LEVEL = {
    -3: "half or less",
    -2: "a fifth less",
    -1: "less",
    0: "may be noise",
    1: "more",
    2: "a quarter more",
    3: "twice or more",
}


class Rates(Struct, frozen=True):
    """A custom rate, such as ``µs/op``, to show instead of samples per second."""

    divisors: tuple[float, float]
    """What to divide the "before" and the "after" weights by to get rates."""
    unit: str


class DiffMeta(Struct, frozen=True):
    """Describes the "before" and "after" profiles of a differential flamegraph."""

    before: str = "before"
    after: str = "after"
    seconds: tuple[float, float] = (0.0, 0.0)
    """The durations of the two profiles, each 0 if unknown. Comparing rates needs both."""
    normalise: Normalise = "share"
    """The normalization that the flamegraph opens with: by share of the total, or by time."""
    sampling: float = 1.0
    """The sampling frequency of the "before" profile, divided by that of the "after" profile."""
    is_delta: bool = False
    """Whether "before" and "after" are the decreases and increases of a single delta profile."""
    rates: Rates | None = None
    headline: str = ""
    noise: Noise | None = None
    """The measured sampling noise. If None, it is estimated for sample counts, and is unknown for
    other units."""
    has_widths_of_before: bool = False
    """Whether the flamegraph opens with the widths of the "before" profile."""

    @property
    def rate_suffix(self) -> str:
        """The unit that is appended to a rate, such as ``/s``."""
        return "/s" if self.rates is None else f" {self.rates.unit}"

    @property
    def safe_names(self) -> tuple[str, str]:
        """The sanitized names of the "before" and "after" profiles."""
        return safe_text(self.before, 200), safe_text(self.after, 200)

    @property
    def has_durations(self) -> bool:
        """Whether rates can be computed, from both durations or from ``rates``."""
        return self.rates is not None or min(self.seconds) > 0

    @property
    def effective_seconds(self) -> tuple[float, float]:
        """The numbers by which the two profiles' weights are divided to get rates.

        They come from ``rates`` if it is set. Otherwise they are the durations, adjusted to the
        sampling frequency of the "before" profile: 10 s at half that frequency count as 5 s.
        """
        if self.rates is not None:
            return self.rates.divisors
        return self.seconds[0], self.seconds[1] / self.sampling


def write_svg_delta(
    groups: Groups, table: StackTable, meta: ProfileMeta, view: SvgView = DEFAULT_VIEW
) -> str:
    """Return the SVG file of a delta profile, whose weights are positive or negative changes.

    A box's width is the size of its decreases plus that of its increases.
    """
    decreases, increases = decreases_and_increases(groups)
    # Normalizing by equal durations compares the absolute amounts instead of shares.
    diff = DiffMeta("decreases", "increases", (1.0, 1.0), "time", is_delta=True)
    return write_svg_diff(decreases, increases, table, meta, diff, view)


def write_svg_diff(
    before: Groups,
    after: Groups,
    table: StackTable,
    meta: ProfileMeta,
    diff: DiffMeta,
    view: SvgView = DEFAULT_VIEW,
    trimmed: Mapping[int, int] | None = None,
) -> str:
    """Return the SVG file that compares two profiles, both in ``meta.unit``.

    ``trimmed`` is the result of `trimmed_ids` for both profiles; see `write_svg`.
    """
    meta = sanitize_meta(meta)
    are_counts = meta.unit == SAMPLES_UNIT and not diff.is_delta
    noise = diff.noise or (COUNTING_NOISE if are_counts else UNKNOWN_NOISE)
    normalise: Normalise = diff.normalise if diff.has_durations else "share"

    def trees(old: Groups, new: Groups, reverse: bool = False) -> list[CallTree]:
        return [displayed_tree(tree, meta) for tree in aligned_trees(old, new, table, reverse)]

    # The file embeds the complete trees. The static page draws them as ``view`` specifies.
    before_tree, after_tree = trees(before, after)
    totals = before_tree.total[ROOT], after_tree.total[ROOT]
    notes = _delta_notes(meta, *totals) if diff.is_delta else _diff_notes(meta, totals, diff, noise)
    profile = embedded_profile(after_tree, meta, notes, view)
    profile["before"] = before_tree.self_weight
    profile["diff"] = _diff_settings(diff, normalise, noise)
    if trimmed is None:
        trimmed = trimmed_ids(table, before, after)
    trimmed_before, trimmed_after = remap_groups(before, trimmed), remap_groups(after, trimmed)
    if (trimmed_before, trimmed_after) != (before, after):
        old, new = trees(trimmed_before, trimmed_after)
        profile["trimmed"] = trimmed_columns(after_tree, new, trimmed) | {"before": old.self_weight}
        if not view.all_frames:
            before, after, notes = trimmed_before, trimmed_after, [*notes, HIDDEN_FRAMES_NOTE]
    drawn_before, drawn_after = trees(before, after, view.callers)
    widths = drawn_before if diff.has_widths_of_before else drawn_after
    if diff.is_delta:
        widths = _sum_of_trees(drawn_before, drawn_after)
    min_weight = min_drawn_weight(widths.total[ROOT])

    seconds = diff.effective_seconds
    sides = Side({ROOT: totals[0]}, seconds[0]), Side({ROOT: totals[1]}, seconds[1])
    comparator = Comparator(*sides, normalise, noise)
    box_styles = []
    for node, width in enumerate(widths.total):
        if width >= min_weight:
            change = comparator.change(drawn_before.total[node], drawn_after.total[node])
            if diff.is_delta:
                tooltip = _delta_tooltip(change, meta.unit)
            else:
                tooltip = _diff_tooltip(change, meta.unit, normalise, diff.rate_suffix)
            box_styles.append((_css_class(color_level(change)), tooltip))

    page = Page(
        widths.frames,
        layout_boxes(widths, min_weight),
        narrow_runs(widths, min_weight),
        widths.total[ROOT],
        title=meta.full_title,
        unit=meta.unit,
        notes=notes,
        inverted=view.inverted,
        box_styles=box_styles,
        legend=_legend(noise),
    )
    return render_document(page, profile)


def _diff_settings(diff: DiffMeta, normalise: Normalise, noise: Noise) -> dict[str, object]:
    """Return the settings that flamegraph.js needs to compute the changes itself."""
    return {
        "names": diff.safe_names,
        "seconds": diff.effective_seconds if diff.has_durations else None,
        "rates": normalise == "time",
        "rateSuffix": diff.rate_suffix,
        "samplesPerWeight": noise.samples_per_weight,
        "alpha": 1 - noise.confidence,
        "legend": _legend(noise),
        "isDelta": diff.is_delta,
        "widthBefore": diff.has_widths_of_before,
    }


def _css_class(level: int) -> str:
    if level == 0:
        return "same"
    return f"more{level}" if level > 0 else f"less{-level}"


def _legend(noise: Noise) -> list[tuple[str, str]]:
    texts = _LEGEND_BY_LEVEL if noise.is_known else _LEGEND_BY_LEVEL | {0: "unchanged"}
    return [(_css_class(level), text) for level, text in texts.items()]


def _sum_of_trees(first: CallTree, second: CallTree) -> CallTree:
    self_weights = list(map(add, first.self_weight, second.self_weight, strict=False))
    return replace(
        first,
        self_weight=self_weights,
        total=list(map(add, first.total, second.total, strict=False)),
    )


def _delta_tooltip(change: Change, unit: str) -> str:
    delta = change.after - change.before
    return f"+{amount(delta, unit)}" if delta > 0 else amount(delta, unit)


def _diff_tooltip(change: Change, unit: str, normalise: Normalise, rate_suffix: str) -> str:
    if normalise == "share":
        rates = f"{change.before_rate:.2%} → {change.after_rate:.2%}"
    else:
        rates = " → ".join(
            f"{rate:.2f}{rate_suffix}" if rate >= 1 else f"{rate:.3g}{rate_suffix}"
            for rate in (change.before_rate, change.after_rate)
        )
    text = f"{amounts((change.before, change.after), unit)}, {rates}"
    if change.may_be_noise:
        return f"{text}, may be noise"
    return text


def _delta_notes(meta: ProfileMeta, decrease: int, increase: int) -> list[str]:
    net, more, less = (
        amount(total, meta.unit) for total in (increase - decrease, increase, decrease)
    )
    summary, *other_notes = footer_notes(meta, f"{net}: {more} more, {less} less")
    explanation = NOTE_SEPARATOR.join(("red: more", "blue: less", "width: the sum of both"))
    return [summary, explanation, *other_notes]


def _diff_notes(
    meta: ProfileMeta, totals: tuple[int, int], diff: DiffMeta, noise: Noise
) -> list[str]:
    sides = []
    for name, total, seconds in zip(diff.safe_names, totals, diff.seconds, strict=True):
        duration = f" in {span_text(seconds)}" if seconds else ""
        sides.append(f"{name} ({amount(total, meta.unit)}{duration})")
    explanation = ["red: more than before", "blue: less"]
    if not 1 / _NOTABLE_SAMPLING_RATIO < diff.sampling < _NOTABLE_SAMPLING_RATIO:
        explanation.append(f"adjusted: after was sampled {1 / diff.sampling:.3g} times as often")
    if noise.is_known:
        explanation.append(f"pale: within the noise, at {100 * noise.confidence:g}% confidence")
    else:
        explanation.append(f"the noise is unknown, because the weights are {meta.unit}")
    summary, *other_notes = footer_notes(meta, " → ".join(sides))
    headline = [safe_text(diff.headline)] if diff.headline else []
    return [*headline, summary, NOTE_SEPARATOR.join(explanation), *other_notes]
