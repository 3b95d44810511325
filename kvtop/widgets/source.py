"""The lines of a function with the samples taken in each, or its instructions.

A row is a line of the file that is shown, or an instruction; ``weights`` has the samples of each.
``show`` takes a new function and puts the cursor on its busiest row. ``update`` takes new figures
of the same lines, and the cursor stays.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import ClassVar

from rich.style import Style
from textual import events, work
from textual.geometry import Size
from textual.strip import Strip

from kvtop.profile.listing import Instruction, Listing, SourceFile
from kvtop.util.formatting import percent, plural
from kvtop.widgets.keys import NEXT, Key
from kvtop.widgets.toolkit.line import Piece, clip_middle, fit, strip_of, wrap
from kvtop.widgets.toolkit.pane import LineWidget
from kvtop.widgets.toolkit.syntax import highlight_lines

HOT, WARM = 0.1, 0.01
"""Shares of the samples from which on a line is red, and coloured at all."""
_HEADINGS_OF_FIGURES = f"{'total':>7} {'self':>7} {'count':>6}"


class SourceView(LineWidget):
    """Shows one of the files of a `Listing`: there are several if code of others is inlined."""

    NAME = "Source"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("up,k down,j", "cursor(-1) cursor(1)"),
        Key("pageup pagedown", "page(-1) page(1)"),
        Key("home end", "edge(0) edge(1)"),
        Key("N n", "hot(-1) hot(1)", NEXT, "busiest line", 1, "n N"),
        Key("i", "instructions", "instructions, or the source again"),
        Key("", "file(1)", "the next file: code inlined from it"),
    )  # fmt: skip

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.listing = Listing()
        self.head: tuple[str, ...] = ()
        self.by_instruction = False
        self._file = 0
        self.cursor = 0
        self._cursor_was_moved = False
        self._coloured_lines: dict[str, list[list[Piece]]] = {}

    # Data

    def show(self, listing: Listing, *head: str) -> None:
        if not self._same_text(listing):
            self._coloured_lines.clear()
        self.listing = listing
        self.head = head
        self._file = 0
        self._cursor_was_moved = False
        self.by_instruction = self.by_instruction and bool(listing.instructions)
        if not listing.files and listing.instructions:
            self.by_instruction = True
        self._begin_anew()

    def update(self, listing: Listing, *head: str) -> None:
        has_no_samples_yet = not any(self.weights()) and not self._cursor_was_moved
        if has_no_samples_yet or not self._same_text(listing):
            self.show(listing, *head)
            return
        lines = self._line_numbers
        line = lines[self.cursor] if self.cursor < len(lines) else 0
        self.listing = listing
        self.head = head
        self._put_cursor_on(line)
        self._fit_height()
        self.update_border()
        self.redraw()

    def _same_text(self, listing: Listing) -> bool:
        shown = [(file.name, file.lines) for file in self.listing.files]
        return shown == [(file.name, file.lines) for file in listing.files]

    @property
    def file(self) -> SourceFile | None:
        files = self.listing.files
        return files[self._file % len(files)] if files else None

    def weights(self) -> list[int]:
        """The samples of each row, with those of its callees where they are known."""
        if self.by_instruction:
            return [instruction.samples for instruction in self.listing.instructions]
        file = self.file
        if file is None:
            return []
        counts = file.totals if self._total else file.samples
        return [counts.get(number, 0) for number in self._line_numbers]

    @property
    def _line_numbers(self) -> Sequence[int]:
        """The line numbers of the rows; only lines with samples where the text is missing."""
        file = self.file
        if file is None or self.by_instruction:
            return ()
        return (
            range(1, len(file.lines) + 1) if file.lines else sorted({*file.samples, *file.totals})
        )

    def _begin_anew(self) -> None:
        """Put the cursor on `Listing.line`, or the busiest row, or the function's first one."""
        weights, file = self.weights(), self.file
        self.cursor = weights.index(max(weights)) if weights else 0
        if file is not None and not any(weights):
            self._put_cursor_on(file.first)
        if self._file == 0:
            self._put_cursor_on(self.listing.line)
        self._fit_height()
        self.update_border()
        self.redraw()
        self.call_after_refresh(self._to_cursor, 0.5 if any(weights) else 0.15)
        if file is not None and file.name not in self._coloured_lines and file.lines:
            self._highlight(file)

    def _put_cursor_on(self, line: int) -> None:
        """Leave it where it is if there is no row of this line."""
        if line in self._line_numbers:
            self.cursor = self._line_numbers.index(line)

    @work(exclusive=True)
    async def _highlight(self, file: SourceFile) -> None:
        dark, ansi = self.app.current_theme.dark, self.app.native_ansi_color
        highlighted = await asyncio.to_thread(highlight_lines, file.lines, file.name, dark, ansi)
        if any(shown.lines == file.lines for shown in self.listing.files):
            self._coloured_lines[file.name] = highlighted
            self.redraw()

    def _fit_height(self) -> None:
        self.set_content_size(Size(self.size.width, len(self.weights()) + len(self._head_lines())))

    def on_resize(self, event: events.Resize) -> None:
        self._fit_height()

    def update_border(self) -> None:
        files = self.listing.files
        file = self.file
        if self.by_instruction:
            self.set_subtitle(f"{len(self.listing.instructions):,} instructions")
        elif file is not None:
            place = f"file {self._file % len(files) + 1} of {len(files)}" if len(files) > 1 else ""
            self.set_subtitle(clip_middle(file.name, max(10, self.size.width - 30)), place)
        else:
            self.set_subtitle("")

    # Drawing

    @property
    def _total(self) -> int:
        """Samples of the function with its callees, 0 where only its own are known."""
        return 0 if self.by_instruction else self.listing.total

    def _head_lines(self) -> list[str]:
        width = max(20, self.inner_width - 2)
        lines = [line for text in self.head for line in wrap(text, width)[:3]]
        return [*lines, _HEADINGS_OF_FIGURES] if self._total else lines

    def draw(self, width: int, height: int) -> list[Strip]:
        head = self._head_lines()
        lines = [self.line([(f" {text}", self.style("dim"))]) for text in head]
        rows_that_fit = max(0, height - len(lines))
        weights = self.weights()
        top = min(self.scroll_offset.y, max(0, len(weights) - 1))
        max_weight = max(weights, default=0)
        hottest = weights.index(max_weight) if max_weight else -1
        rows = range(top, min(top + rows_that_fit, len(weights)))
        return lines + [self._row(row, weights[row], row == hottest, width) for row in rows]

    def _row(self, row: int, samples: int, hottest: bool, width: int) -> Strip:
        is_cursor = row == self.cursor
        is_focused = is_cursor and self.has_focus
        base = self.plain + self.style("cursor") if is_cursor else self.plain
        share = samples / (self._total or self.listing.samples or 1)
        style = self.style("bad" if share >= HOT else "warn" if share >= WARM else "dim")
        pieces = [("▶" if hottest else " ", style), (self._figures(row, samples, share), style)]
        pieces += self._instruction(row, width) if self.by_instruction else self._source_line(row)
        if is_focused:
            pieces = [(text, Style.null()) for text, _ in pieces]
        return strip_of(pieces, width, base)

    def _figures(self, row: int, samples: int, share: float) -> str:
        """Share and number of samples; with callees also the share of the line itself."""
        share_text = f"{percent(100 * share):>6}% " if samples else " " * 8
        count_text = f"{samples:>6} " if samples else " " * 7
        if self._total:
            own = self.file.samples.get(self._line_numbers[row], 0) if self.file is not None else 0
            own_text = f"{percent(100 * own / self._total):>6}% " if own else " " * 8
            return share_text + own_text + count_text
        return share_text + count_text if self.listing.samples else ""

    def _source_line(self, row: int) -> list[Piece]:
        file = self.file
        assert file is not None
        pieces: list[Piece] = [(f"{self._line_numbers[row]:>6} ", self.style("dim"))]
        if not file.lines:
            return pieces
        coloured = self._coloured_lines.get(file.name)
        return pieces + (coloured[row] if coloured else [(file.lines[row], Style.null())])

    def _instruction(self, row: int, width: int) -> list[Piece]:
        instructions = self.listing.instructions
        instruction = instructions[row]
        dim = self.style("dim")
        place = _place(instruction)
        if row and row != self.scroll_offset.y and place == _place(instructions[row - 1]):
            place = ""
        text_cells = max(20, width - 16 - 9 - 24)
        return [
            (f"{instruction.address:>7x}  ", dim),
            (fit(instruction.text, text_cells), Style.null()),
            (f" {clip_middle(place, 23)}", dim),
        ]

    # Keys and mouse

    def _to_cursor(self, part_above: float | None = None) -> None:
        height = max(1, self.size.height - len(self._head_lines()))
        if part_above is not None:
            self.scroll_to(y=max(0, self.cursor - int(height * part_above)), animate=False)
        else:
            self.scroll_into_view(self.cursor, height)
        self.redraw()

    def _move_to(self, row: int, part_above: float | None = None) -> None:
        self._cursor_was_moved = True
        self.cursor = max(0, min(row, len(self.weights()) - 1))
        self._to_cursor(part_above)

    def action_cursor(self, step: int) -> None:
        self._move_to(self.cursor + step)

    def action_page(self, step: int) -> None:
        self._move_to(self.cursor + step * max(1, self.size.height - len(self._head_lines()) - 1))

    def action_edge(self, last: int) -> None:
        self._move_to(len(self.weights()) - 1 if last else 0)

    def action_hot(self, step: int) -> None:
        weights = self.weights()
        rows = sorted((r for r, n in enumerate(weights) if n), key=lambda r: -weights[r])
        if rows:
            index = rows.index(self.cursor) + step if self.cursor in rows else 0
            self._move_to(rows[index % len(rows)], part_above=0.5)

    def action_instructions(self) -> None:
        if self.listing.instructions and self.listing.files:
            self.by_instruction = not self.by_instruction
            self._begin_anew()

    def action_file(self, step: int) -> None:
        if len(self.listing.files) > 1 and not self.by_instruction:
            self._file = (self._file + step) % len(self.listing.files)
            self._begin_anew()

    def on_click(self, event: events.Click) -> None:
        offset = event.get_content_offset(self)
        if offset is not None and offset.y >= len(self._head_lines()):
            row = self.scroll_offset.y + offset.y - len(self._head_lines())
            if row < len(self.weights()):
                self._move_to(row)


def _place(instruction: Instruction) -> str:
    return f"{instruction.file.rpartition('/')[2]}:{instruction.line}" if instruction.line else ""


def remarks_on(listing: Listing) -> list[str]:
    sentences = []
    samples = listing.total or listing.samples
    if samples:
        sampler = f" by {listing.sampler}" if listing.sampler else ""
        text = f"Per line: {plural(samples, 'sample')}{sampler}"
        if listing.seconds is not None:
            text += f" in {listing.seconds:.0f} s"
        samples_with_line = sum(file.weight for file in listing.files)
        if not listing.sampler and listing.files and samples_with_line < listing.samples:
            text += f", {listing.samples - samples_with_line:,} of them without a line"
        sentences.append(f"{text}.")
    missing = [file.name for file in listing.files if not file.lines]
    if missing:
        sentences.append(f"{missing[0]} cannot be read here: its lines have numbers only.")
    if listing.remark:
        sentences.append(listing.remark)
    return sentences
