"""The labels in a pane's frame."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.widgets.toolkit.border import frame_line, place_labels, text_label, value_label
from kvtop.widgets.toolkit.line import width_of

STATUS = [value_label("quorum", "3/3"), value_label("term", "2")]


def top_line(width: int) -> str:
    labels = place_labels(text_label("1 Raft"), STATUS, width)
    return "".join(text for text, _ in frame_line(labels, width, "╭─╮"))


def test_the_title_is_at_the_left_and_the_status_at_the_right() -> None:
    assert top_line(36) == "╭ 1 Raft ───── quorum 3/3  term 2 ─╮"


def test_the_least_important_label_is_left_out_first() -> None:
    assert top_line(26) == "╭ 1 Raft ─── quorum 3/3 ─╮"


def test_a_value_is_never_clipped_beside_the_title() -> None:
    assert top_line(20) == "╭ 1 Raft ──────────╮"


@given(
    title=st.text("ab 漢", max_size=40),
    labels=st.lists(st.text("cd 字", min_size=1, max_size=20), max_size=4),
    width=st.integers(2, 80),
)
def test_a_frame_line_has_the_width_of_the_pane(title: str, labels: list[str], width: int) -> None:
    placed = place_labels(text_label(title), [text_label(text) for text in labels], width)

    assert sum(width_of(text) for text, _ in frame_line(placed, width, "╭─╮")) == width
