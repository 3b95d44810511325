"""The differential SVG as a file: weights, colors, footer, and reading it back."""

from __future__ import annotations

import json
import re
import xml.etree.ElementTree as ET

import pytest
from hypothesis import given, settings

from kvtop.analysis.stacks.trim_stacks import trim_stacks
from kvtop.formats.svg.diff import DiffMeta, write_svg_delta, write_svg_diff
from kvtop.model.profile.diff import Side, color_level
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import TreeOptions
from kvtop.widgets.flamegraph.state import DiffState
from tests.factories.stacks import STACKS, Stacks, nodes_of, stack, stack_counts
from tests.formats.svg_reader import read_svg
from tests.formats.test_svg import META, SVG, frames_of

TIMED = DiffMeta("calm", "busy", (10.0, 20.0))


def example(table: StackTable) -> tuple[dict[int, int], dict[int, int]]:
    """Return stack counts before and after.

    ``grows`` goes from 20% to 60%, ``shrinks`` from 40% to 19.5%, ``gone`` from 20% to 0, and
    ``steady`` from 20% to 20.5%.
    """
    stacks = {name: stack(table, "main", name) for name in ("grows", "shrinks", "gone", "steady")}
    before = {"grows": 200, "shrinks": 400, "gone": 200, "steady": 200}
    after = {"grows": 1200, "shrinks": 390, "steady": 410}
    return (
        {stacks[name]: n for name, n in before.items()},
        {stacks[name]: n for name, n in after.items()},
    )


def boxes(text: str) -> dict[str, tuple[str, str]]:
    """Return the CSS class and the tooltip of each static box, by name."""
    styles = {}
    for group in ET.fromstring(text).iter(f"{SVG}g"):
        title = group.find(f"{SVG}title")
        if title is not None and title.text:
            name, _, tooltip = title.text.partition(" (")
            styles[name] = group.get("class", "").removeprefix("box "), tooltip.rstrip(")")
    return styles


def embedded_profile(text: str) -> dict[str, object]:
    body = ET.fromstring(text).find(f"{SVG}metadata")
    assert body is not None and body.text
    data: dict[str, object] = json.loads(body.text)
    return data


def test_boxes_have_the_color_of_their_change_and_both_weights() -> None:
    table = StackTable()
    before, after = example(table)
    styles = boxes(write_svg_diff({"": before}, {"": after}, table, META, TIMED))
    assert styles["grows"] == ("more3", "200 → 1,200 samples, 20.00% → 60.00%")
    assert styles["shrinks"] == ("less3", "400 → 390 samples, 40.00% → 19.50%")
    assert styles["steady"] == ("same", "200 → 410 samples, 20.00% → 20.50%, may be noise")
    assert styles["main"][0] == "same"
    # Widths are those of the second profile, so a removed function has no box.
    assert "gone" not in styles


def test_with_the_widths_of_before_a_removed_function_has_a_box() -> None:
    table = StackTable()
    before, after = example(table)

    text = write_svg_diff(
        {"": before}, {"": after}, table, META, DiffMeta(has_widths_of_before=True)
    )

    assert boxes(text)["gone"][0] == "less3"


def test_rates_can_be_compared_instead_of_shares() -> None:
    table = StackTable()
    before, after = example(table)
    rates = DiffMeta("calm", "busy", (10.0, 20.0), "time")
    styles = boxes(write_svg_diff({"": before}, {"": after}, table, META, rates))
    assert styles["grows"] == ("more3", "200 → 1,200 samples, 20.00/s → 60.00/s")
    assert styles["shrinks"] == ("less3", "400 → 390 samples, 40.00/s → 19.50/s")


def test_weights_that_are_not_samples_have_no_noise_threshold() -> None:
    table = StackTable()
    one = stack(table, "main", "one")
    two = stack(table, "main", "two")
    meta = ProfileMeta("waits", unit="ms")
    text = write_svg_diff({"": {one: 10, two: 10}}, {"": {one: 11, two: 10}}, table, meta, TIMED)
    assert boxes(text)["one"][0] == "more1" and boxes(text)["two"][0] == "less1"
    assert "the noise is unknown" in text and "may be noise" not in boxes(text)["main"][1]


def test_the_footer_names_both_sides_and_explains_the_colors() -> None:
    table = StackTable()
    before, after = example(table)
    text = write_svg_diff({"": before}, {"": after}, table, META, TIMED)
    page_text = " ".join(element.text or "" for element in ET.fromstring(text).iter(f"{SVG}text"))
    assert "calm (1,000 samples in 10 s) → busy (2,000 samples in 20 s)" in page_text
    for word in ("red: more", "blue: less", "within the noise", "twice or more", "may be noise"):
        assert word in page_text
    assert {"kvtop --nodes 3", "0.1.0"} <= {
        str(value) for value in dict(embedded_profile(text)["meta"]).values()
    }  # type: ignore[call-overload]


@settings(max_examples=60)
@given(STACKS, STACKS)
def test_weights_and_colors_match_the_terminal_and_read_back_as_deltas(
    stacks_before: Stacks, stacks_after: Stacks
) -> None:
    table = StackTable()
    before, after = stack_counts(table, stacks_before), stack_counts(table, stacks_after)
    sides = Side(trim_stacks(table, before), 5.0), Side(trim_stacks(table, after), 7.0)
    text = write_svg_diff({"": before}, {"": after}, table, META, TIMED)
    state = DiffState(table, TreeOptions())
    state.set_sides(*sides)
    expected = {
        f"{state.tree.frame_at(node).symbol} {change.before:,} → {change.after:,}": color_level(
            change
        )
        for node in nodes_of(state.tree)[1:]
        if (change := state.change(node)).after
    }
    drawn = boxes(text)
    levels = {"same": 0} | {f"more{n}": n for n in (1, 2, 3)} | {f"less{n}": -n for n in (1, 2, 3)}
    for name, (css_class, tooltip) in drawn.items():
        if name != "all":
            assert expected[f"{name} {tooltip.partition(' samples, ')[0]}"] == levels[css_class]
    data = embedded_profile(text)
    assert sum(data["before"]) == sum(before.values())  # type: ignore[call-overload]
    read_back, _ = read_svg(text, table)
    deltas = {
        stack_id: after.get(stack_id, 0) - before.get(stack_id, 0) for stack_id in after | before
    }
    assert frames_of(table, read_back) == frames_of(
        table, {stack_id: n for stack_id, n in deltas.items() if n}
    )


@pytest.mark.parametrize(("sampling", "factors"), [(0.5, ["2"]), (1.01, []), (2.0, ["0.5"])])
def test_the_footer_mentions_a_notably_different_sampling_frequency(
    sampling: float, factors: list[str]
) -> None:
    text = write_svg_diff({}, {}, StackTable(), META, DiffMeta(sampling=sampling))

    notes = " ".join(embedded_profile(text)["notes"])
    assert re.findall(r"after was sampled (\S+) times as often", notes) == factors


def test_the_legend_calls_pale_boxes_unchanged_if_the_noise_is_unknown() -> None:
    text = write_svg_diff({}, {}, StackTable(), ProfileMeta("waits", unit="ms"), TIMED)

    assert dict(embedded_profile(text)["diff"]["legend"])["same"] == "unchanged"


def test_the_boxes_of_a_delta_profile_show_their_net_change() -> None:
    table = StackTable()
    deltas = {stack(table, "main", "grows"): 5, stack(table, "main", "shrinks"): -5}

    styles = boxes(write_svg_delta({"": deltas}, table, META))

    assert styles["grows"] == ("more3", "+5 samples")
    assert styles["shrinks"] == ("less3", "-5 samples")
    assert styles["main"] == ("same", "0 samples")
