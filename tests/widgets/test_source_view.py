"""The source screen: the hottest line is pointed at, instructions, waiting, what is missing."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from textual.pilot import Pilot

from kvtop.profile.listing import Instruction, Listing, SourceFile
from kvtop.widgets.source import SourceView, describe_listing
from tests.widgets.app import WidgetApp
from tests.widgets.render import screen_text

CODE = tuple(
    f"    total += table[{n}] / divisor; /* {n} */" if n != 41 else "uint64_t spin(long n) {"
    for n in range(1, 81)
)
MAIN = SourceFile("/src/hot.c", CODE, 41, {43: 6, 60: 90, 44: 1})
HEADER = SourceFile(
    "/src/inline.h", ("static int twice(int x) {", "    return 2 * x;", "}"), 0, {2: 3}
)
INSTRUCTIONS = (
    Instruction(0x1149, 6, "test   %rdi,%rdi", "/src/hot.c", 43),
    Instruction(0x114C, 90, "div    %rsi", "/src/hot.c", 60),
    Instruction(0x114F, 4, "ret", "", 0),
)
LISTING = Listing(101, (MAIN, HEADER), INSTRUCTIONS, seconds=29.9)


class Bench:
    """The view over a listing."""

    def __init__(self, view: SourceView, pilot: Pilot[object]) -> None:
        self.view, self.pilot = view, pilot

    @property
    def text(self) -> str:
        return screen_text(self.pilot.app)

    @property
    def pointed(self) -> int:
        """Line number under the cursor."""
        return self.view.cursor + 1


@asynccontextmanager
async def opened(listing: Listing, height: int = 20) -> AsyncIterator[Bench]:
    view = SourceView()
    async with WidgetApp(view).run_test(size=(100, height)) as pilot:
        view.focus()
        await pilot.pause()
        view.show(listing, *describe_listing(listing))
        await pilot.pause()
        await pilot.app.workers.wait_for_complete()
        await pilot.pause()
        yield Bench(view, pilot)


async def test_the_hottest_line_is_pointed_at_and_in_sight() -> None:
    async with opened(LISTING) as bench:
        (line,) = (line for line in bench.text.splitlines() if "▶" in line)
        assert "▶  89.1%     90     60     total += table[60]" in line
        assert bench.pointed == 60
        assert "101 samples in 30 s, 1 without a line number." in bench.text
        walk = []
        for key in ("n", "n", "n", "N", "up", "home", "end"):
            await bench.pilot.press(key)
            walk.append(bench.pointed)
        assert walk == [43, 44, 60, 44, 43, 1, 80]


async def test_instructions_and_inlined_files() -> None:
    async with opened(LISTING) as bench:
        bench.view.action_file(1)
        await bench.pilot.pause()
        assert "/src/inline.h · file 2 of 2" in bench.text
        assert "▶   3.0%      3      2     return 2 * x;" in bench.text
        await bench.pilot.press("i")
        assert "▶  89.1%     90    114c  div    %rsi" in bench.text
        assert "hot.c:60" in bench.text
        await bench.pilot.press("i")
        bench.view.action_file(-1)
        await bench.pilot.pause()
        assert "/src/hot.c · file 1 of 2" in bench.text


SERVE = (
    "def serve(queue):",
    "    while True:",
    "        request = queue.get()",
    "        answer = apply(request)",
    "        # it was read, see",
    "        send(answer)",
)
WAITING = Listing(
    files=(SourceFile("/srv/app.py", SERVE, 1),),
    remark="Collecting samples…",
    sampler="stack sampler",
    more=True,
)


def spied(*lines: tuple[int, int, int]) -> Listing:
    """The sampler's counts: line, self, total."""
    own = {line: count for line, count, _ in lines if count}
    totals = {line: count for line, _, count in lines}
    file = SourceFile("/srv/app.py", SERVE, 1, own, totals)
    return Listing(
        sum(own.values()),
        (file,),
        seconds=4.0,
        sampler="stack sampler",
        total=sum(totals.values()),
        more=True,
    )


async def test_lines_of_python_fill_in_by_themselves() -> None:
    async with opened(WAITING) as bench:

        async def update(*lines: tuple[int, int, int]) -> None:
            bench.view.update(listing := spied(*lines), *describe_listing(listing))
            await bench.pilot.pause()

        assert "Collecting samples…" in bench.text
        assert bench.pointed == 1 and "%" not in bench.text.partition("recording")[2]
        await update((4, 0, 140), (6, 60, 60))
        assert "200 samples in 4 s (stack sampler)." in bench.text
        assert "▶  70.0%            140      4         answer = apply(request)" in bench.text
        assert "   30.0%   30.0%     60      6         send(answer)" in bench.text
        assert bench.pointed == 4
        # From now on the cursor is the reader's.
        await update((4, 0, 140), (6, 160, 260))
        assert "▶  65.0%   40.0%    260      6         send(answer)" in bench.text
        assert bench.pointed == 4
        await bench.pilot.press("n")
        assert bench.pointed == 6


async def test_a_function_without_lines_begins_where_it_stands() -> None:
    python = SourceFile("/srv/raft.py", ("import os", *["x = 1"] * 60, "def step(self):"), 62)
    async with opened(Listing(0, (python,), (), "perf knows no lines of Python.")) as bench:
        assert "perf knows no lines of Python." in bench.text
        assert bench.pointed == 62 and "62 def step(self):" in bench.text
        assert "%" not in bench.text.partition("perf knows")[2].partition("?")[0]


async def test_what_cannot_be_had_is_a_sentence() -> None:
    async with opened(Listing(remark="objdump is missing: install the package binutils.")) as bench:
        assert "objdump is missing: install the package binutils." in bench.text
        for key in ("n", "i", "down", "up", "pagedown", "end"):
            await bench.pilot.press(key)


async def test_lines_without_a_file_have_their_numbers() -> None:
    async with opened(
        Listing(10, (SourceFile("/gone/x.c", (), 3, {7: 9, 5: 1}),), INSTRUCTIONS)
    ) as bench:
        assert "Cannot read /gone/x.c" in bench.text
        assert "▶  90.0%      9      7" in bench.text
        # The cursor stays on its line when others come before it.
        for cursor, samples in (1, {7: 9, 5: 1}), (2, {7: 9, 5: 1, 2: 3}):
            file = SourceFile("/gone/x.c", (), 3, samples)
            bench.view.update(Listing(10, (file,), INSTRUCTIONS, line=5))
            assert bench.view.cursor == cursor
        bench.view.show(bench.view.listing)
        assert bench.view.cursor == 1


@pytest.mark.parametrize(("listing", "is_offered"), [(LISTING, True), (WAITING, False)])
async def test_disassembly_is_offered_only_if_there_is_one(
    listing: Listing, is_offered: bool
) -> None:
    async with opened(listing) as bench:
        assert bench.view.offers("instructions") is is_offered


async def test_a_stray_sample_is_not_shown_as_a_percentage() -> None:
    async with opened(spied((4, 1, 1))) as bench:
        assert "Only 1 sample" in bench.text and "%" not in bench.text


async def test_keywords_are_drawn_in_color() -> None:
    async with opened(WAITING) as bench:
        segments = [segment for y in range(10) for segment in bench.view.render_line(y)]

        (keyword,) = (segment for segment in segments if segment.text == "while")
        assert keyword.style is not None and keyword.style.color is not None
        assert len(set(keyword.style.color.get_truecolor())) > 1, "grey has three equal channels"
