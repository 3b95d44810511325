"""The differential flamegraph as one offline SVG file: red where there is more, blue where less.

The page is that of `kvtop.formats.svg.write` with a second weight in every node; opened
again, it is the
difference of the two. Two kinds are drawn: two profiles, where changes within the band of noise
stay pale, and a "net" profile, whose weights are differences already and so have no noise that is
known.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from kvtop.formats.differences import fallen_and_risen
from kvtop.formats.svg.boxes import boxes_of
from kvtop.formats.svg.static import Page, min_drawn_weight
from kvtop.formats.svg.write import (
    PLAIN,
    SvgMeta,
    SvgView,
    document,
    notes_of,
    profile_json,
    safe_frames,
    safe_meta,
)
from kvtop.formats.units import SAMPLES_UNIT
from kvtop.profile.diff import (
    MIN_SAMPLES,
    MIN_Z,
    Change,
    Comparator,
    Normalise,
    Side,
    aligned_trees,
    color_level,
)
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import CallTree, Groups
from kvtop.util.formatting import amount
from kvtop.util.sanitize import safe_text

_MIN_RATIO_OF_RATES_TO_MENTION = 1.05
_WORDS_OF_STEPS = {
    -3: "half or less",
    -2: "a fifth less",
    -1: "less",
    0: "may be noise",
    1: "more",
    2: "a quarter more",
    3: "twice or more",
}


@dataclass(frozen=True, slots=True)
class DiffMeta:
    """What is compared: names of both sides, the seconds that each covers (0: unknown).

    With seconds on both sides the page can compare rates as well as shares; ``normalise`` says
    which it begins with. With 99 samples a second before and 49.5 after, ``sampling`` is 2: then 10
    seconds after count as 5. ``net`` is one profile of differences, see `write_svg_delta`.
    """

    before: str = "before"
    after: str = "after"
    seconds: tuple[float, float] = (0.0, 0.0)
    normalise: Normalise = "share"
    sampling: float = 1.0
    net: bool = False

    @property
    def safe_names(self) -> tuple[str, str]:
        return safe_text(self.before, 200), safe_text(self.after, 200)

    @property
    def exposures(self) -> tuple[float, float]:
        """The seconds of both sides, as if sampled alike."""
        return self.seconds[0], self.seconds[1] / self.sampling

    @property
    def timed(self) -> bool:
        """Whether rates can be compared."""
        return min(self.seconds) > 0


def write_svg_delta(groups: Groups, table: StackTable, meta: SvgMeta, view: SvgView = PLAIN) -> str:
    """Write a profile whose weights are differences: what fell is blue, what rose is red, and boxes
    are as wide as both together."""
    fell, rose = fallen_and_risen(groups)
    # With a second on each side amounts are compared, and not shares.
    diff = DiffMeta("fell", "rose", (1.0, 1.0), "time", net=True)
    return write_svg_diff(fell, rose, table, meta, diff, view)


def write_svg_diff(
    before: Groups,
    after: Groups,
    table: StackTable,
    meta: SvgMeta,
    diff: DiffMeta,
    view: SvgView = PLAIN,
) -> str:
    """Write a difference as an SVG file; both sides are folds by group, weighed in
    ``meta.unit``."""
    safe = safe_meta(meta)
    # Changes within the band, in standard errors, may be noise; 0 where noise is not known.
    band = MIN_Z if safe.unit == SAMPLES_UNIT and not diff.net else 0.0
    # The whole profile, which the file keeps; what is drawn leaves frames out, by the view.
    old_tree, new_tree = map(safe_frames, aligned_trees(before, after, table))
    seconds = diff.exposures
    sides = Side({0: old_tree.total[0]}, seconds[0]), Side({0: new_tree.total[0]}, seconds[1])
    normalise: Normalise = diff.normalise if diff.timed else "share"
    notes = _net_notes(safe, sides) if diff.net else _notes(safe, sides, diff, band)
    drawn_trees = aligned_trees(before, after, table, view.hides, view.callers)
    old_drawn, new_drawn = map(safe_frames, drawn_trees)
    drawn = _sum(old_drawn, new_drawn) if diff.net else new_drawn
    min_weight = min_drawn_weight(drawn.total[0])
    scale = Comparator(*sides, normalise)
    changes = [
        scale.change(old, new)
        for old, new, weight in zip(old_drawn.total, new_drawn.total, drawn.total, strict=True)
        if weight >= min_weight
    ]
    page = Page(
        drawn.frames,
        boxes_of(drawn, min_weight),
        drawn.total[0],
        title=safe.title,
        unit=safe.unit,
        notes=notes,
        inverted=view.inverted,
        paint=[  # One for each box, in their order.
            (
                step_class(color_level(change, band)),
                _net_text(change, safe.unit) if diff.net else _figures(change, normalise, band),
            )
            for change in changes
        ],
        legend=legend(band),
    )
    data = profile_json(new_tree, safe, notes, view)
    data["before"] = old_tree.self_weight
    data["diff"] = _diff_json(diff, normalise, band)
    return document(page, data)


def _diff_json(diff: DiffMeta, normalise: Normalise, band: float) -> dict[str, object]:
    return {
        "names": diff.safe_names,
        "seconds": diff.exposures if diff.timed else None,
        "scale": 1 / diff.sampling,
        "rates": normalise == "time",
        "band": band,
        "fewest": MIN_SAMPLES,
        "legend": legend(band),
        "net": diff.net,
    }


def step_class(step: int) -> str:
    return f"less{-step}" if step < 0 else f"more{step}" if step else "same"


def legend(band: float) -> list[tuple[str, str]]:
    words = _WORDS_OF_STEPS if band else _WORDS_OF_STEPS | {0: "the same"}
    return [(step_class(step), text) for step, text in words.items()]


def _sum(before: CallTree, after: CallTree) -> CallTree:
    own = [a + b for a, b in zip(before.self_weight, after.self_weight, strict=True)]
    total = [a + b for a, b in zip(before.total, after.total, strict=True)]
    return replace(before, self_weight=own, total=total)


def _net_text(change: Change, unit: str) -> str:
    delta = change.after - change.before
    return f"{'+' if delta > 0 else ''}{amount(delta, unit)}"


def _net_notes(meta: SvgMeta, sides: tuple[Side, Side]) -> list[str]:
    fell, rose = (amount(side.weight, meta.unit) for side in sides)
    net = amount(sides[1].weight - sides[0].weight, meta.unit)
    first, *others = notes_of(meta, f"{net}: {rose} more, {fell} less")
    return [first, "red: more  ·  blue: less  ·  as wide as both together", *others]


def _figures(change: Change, normalise: Normalise, band: float) -> str:
    unit, times = ("%", 100) if normalise == "share" else ("/s", 1)
    rates = [f"{times * rate:.2f} {unit}" for rate in (change.before_rate, change.after_rate)]
    text = f"{change.before:,} → {change.after:,}, {rates[0]} → {rates[1]}"
    return text if not band or change.significant(band) else f"{text}, may be noise"


def _notes(meta: SvgMeta, sides: tuple[Side, Side], diff: DiffMeta, band: float) -> list[str]:
    weights = [
        f"{name} ({amount(side.weight, meta.unit)}" + (f" of {seconds:.3g} s)" if seconds else ")")
        for name, side, seconds in zip(diff.safe_names, sides, diff.seconds, strict=True)
    ]
    meaning = "red: more after than before  ·  blue: less"
    if not 1 / _MIN_RATIO_OF_RATES_TO_MENTION < diff.sampling < _MIN_RATIO_OF_RATES_TO_MENTION:
        meaning += f"  ·  allowed for: after was sampled {1 / diff.sampling:.3g} times as often"
    if band:
        meaning += f"  ·  pale: within the noise, |z| ≤ {band:.2f} (99.9 %)"
    else:
        meaning += f"  ·  {meta.unit} are no counts: what is noise is not known"
    first, *others = notes_of(meta, " → ".join(weights))
    return [first, meaning, *others]
