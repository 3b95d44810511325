"""The source lines or the instructions of a function, with the samples of each."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import ClassVar, override

from rich.style import Style
from textual import events, work
from textual.geometry import Size
from textual.strip import Strip

from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.listing import Instruction, Listing, SourceFile
from kvtop.model.profile.locations import short_path
from kvtop.widgets.keys import NEXT_MATCH_HELP, Key
from kvtop.widgets.samples import share_text
from kvtop.widgets.toolkit.line import Piece, clip_middle, fit, strip_of, wrap
from kvtop.widgets.toolkit.pane import LineWidget
from kvtop.widgets.toolkit.syntax import highlight_lines

_MIN_HOT_SHARE = 0.1
_MIN_WARM_SHARE = 0.01
_SHARE_CELLS, _COUNT_CELLS = 7, 6
_ADDRESS_CELLS, _LOCATION_CELLS = 9, 24


class SourceView(LineWidget):
    """Shows a function's source lines or instructions, with the samples of each row.

    If code was inlined, the `Listing` has several files, and the view shows one at a time.
    """

    NAME = "Source"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("up,k down,j", "cursor(-1) cursor(1)"),
        Key("pageup pagedown", "page(-1) page(1)"),
        Key("home end", "edge(0) edge(1)"),
        Key("N n", "hot(-1) hot(1)", NEXT_MATCH_HELP, "next hot line", 1, "n N"),
        Key("i", "instructions", "Switch between source and disassembly", "disassembly", 1),
        Key("", "file(1)", "Show the next file that code was inlined from"),
    )  # fmt: skip
    COMPONENT_CLASSES: ClassVar[set[str]] = {"source--cursor"}
    DEFAULT_CSS = """
    SourceView {
        & > .source--cursor { background: $panel; text-style: bold; }
        &:ansi > .source--cursor { background: ansi_default; text-style: reverse; }
        &:nocolor > .source--cursor { text-style: reverse; }
    }
    """

    def __init__(self, *, id: str | None = None, start_line: int = 0) -> None:
        """Create the view. The cursor starts on ``start_line``, or else on the hottest row."""
        super().__init__(id=id)
        self._start_line = start_line
        self.listing = Listing()
        self.notes: tuple[str, ...] = ()
        self.by_instruction = False
        self._file_index = 0
        self.cursor = 0
        self._cursor_was_moved = False
        self._highlighted: dict[str, list[list[Piece]]] = {}
        self._highlighted_theme = ""

    # Data

    def show(self, listing: Listing, *notes: str) -> None:
        """Show a new listing with ``notes`` above it, and reset the cursor."""
        if not self._has_same_text(listing):
            self._highlighted.clear()
        self.listing = listing
        self.notes = notes
        self._file_index = 0
        self._cursor_was_moved = False
        self.by_instruction = self.by_instruction and bool(listing.instructions)
        if not listing.has_text and listing.instructions:
            self.by_instruction = True
        self._reset_cursor()

    def update(self, listing: Listing, *notes: str) -> None:
        """Show new counts for the same lines, and leave the cursor where it is."""
        has_no_samples_yet = not any(self.weights()) and not self._cursor_was_moved
        if has_no_samples_yet or not self._has_same_text(listing):
            self.show(listing, *notes)
            return
        lines = self._line_numbers
        line = lines[self.cursor] if self.cursor < len(lines) else 0
        self.listing = listing
        self.notes = notes
        self._put_cursor_on(line)
        self._fit_height()
        self.update_border()
        self.redraw()

    def _has_same_text(self, listing: Listing) -> bool:
        if bool(listing.instructions) != bool(self.listing.instructions) and not listing.has_text:
            return False
        shown = [(file.name, file.lines) for file in self.listing.files]
        return shown == [(file.name, file.lines) for file in listing.files]

    @property
    def file(self) -> SourceFile | None:
        """The file that is shown, or None if the function has no source."""
        files = self.listing.files
        return files[self._file_index % len(files)] if files else None

    @property
    def selected_frame(self) -> Frame | None:
        """A frame with the file and line under the cursor. The file is empty if it is unknown."""
        file, line = self.file.name if self.file else "", 0
        if self.by_instruction:
            instruction = self.listing.instructions[self.cursor]
            file, line = instruction.file, instruction.line
        elif self._line_numbers:
            line = self._line_numbers[self.cursor]
        return Frame("The selection", "", FrameKind.NATIVE, file, line)

    def weights(self) -> list[int]:
        """Return the samples of each row, including those of its callees if they are known."""
        if self.by_instruction:
            return [instruction.samples for instruction in self.listing.instructions]
        file = self.file
        if file is None:
            return []
        counts = file.totals if self._total else file.samples
        return [counts.get(number, 0) for number in self._line_numbers]

    @property
    def _line_numbers(self) -> Sequence[int]:
        file = self.file
        if file is None or self.by_instruction:
            return ()
        return (
            range(1, len(file.lines) + 1) if file.lines else sorted({*file.samples, *file.totals})
        )

    def _reset_cursor(self) -> None:
        weights, file = self.weights(), self.file
        self.cursor = weights.index(max(weights)) if weights else 0
        if file is not None and not any(weights):
            self._put_cursor_on(file.first)
        if self._start_line and not self._file_index and not self.by_instruction:
            self._put_cursor_on(self._start_line)
        self._fit_height()
        self.update_border()
        self.redraw()
        self.call_after_refresh(self._scroll_to_cursor, 0.5 if any(weights) else 0.15)
        self._ensure_highlighted()

    @override
    def restyle(self) -> None:
        super().restyle()
        if self.app.theme != self._highlighted_theme:
            self._highlighted_theme = self.app.theme
            self._highlighted.clear()
            self._ensure_highlighted()

    def _ensure_highlighted(self) -> None:
        file = self.file
        if file is not None and file.lines and file.name not in self._highlighted:
            self._highlight(file)

    def _put_cursor_on(self, line: int) -> None:
        if line in self._line_numbers:
            self.cursor = self._line_numbers.index(line)

    @work(exclusive=True)
    async def _highlight(self, file: SourceFile) -> None:
        dark, ansi = self.app.current_theme.dark, self.app.native_ansi_color
        highlighted = await asyncio.to_thread(highlight_lines, file.lines, file.name, dark, ansi)
        if any(shown.lines == file.lines for shown in self.listing.files):
            self._highlighted[file.name] = highlighted
            self.redraw()

    def _fit_height(self) -> None:
        self.set_content_size(
            Size(self.size.width, len(self.weights()) + len(self._header_lines()))
        )

    @override
    def on_resize(self, event: events.Resize) -> None:
        self._fit_height()

    @override
    def update_border(self) -> None:
        files = self.listing.files
        file = self.file
        if self.by_instruction:
            self.set_subtitle(f"{len(self.listing.instructions):,} instructions")
        elif file is not None:
            position = (
                f"file {self._file_index % len(files) + 1} of {len(files)}"
                if len(files) > 1
                else ""
            )
            self.set_subtitle(clip_middle(file.name, max(10, self.size.width - 30)), position)
        else:
            self.set_subtitle("")

    # Drawing

    @property
    def _total(self) -> int:
        """The function's samples including its callees, or 0 if only self time is known."""
        return 0 if self.by_instruction else self.listing.total

    def _header_lines(self) -> list[str]:
        width = max(20, self.inner_width - 2)
        lines = [line for text in self.notes for line in wrap(text, width)[:3]]
        if not self._all_samples or not (self.file or self.by_instruction):
            return lines
        shares = ["total", "self"] if self._total else ["self"]
        headings = [*(name.rjust(_SHARE_CELLS) for name in shares), "count".rjust(_COUNT_CELLS)]
        headings.append("address  instruction" if self.by_instruction else "  line")
        return [*lines, " ".join(headings)]

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        head = self._header_lines()
        lines = [self.line([(f" {text}", self.style("dim"))]) for text in head]
        rows_that_fit = max(0, height - len(lines))
        weights = self.weights()
        top = min(self.scroll_offset.y, max(0, len(weights) - 1))
        max_weight = max(weights, default=0)
        hottest = weights.index(max_weight) if max_weight else self._row_of_start_line()
        rows = range(top, min(top + rows_that_fit, len(weights)))
        return lines + [self._row(row, weights[row], row == hottest, width) for row in rows]

    def _row_of_start_line(self) -> int:
        """Return the row that shows the ``start_line`` given to the constructor, or -1."""
        is_listed = not self.by_instruction and self._start_line in self._line_numbers
        return self._line_numbers.index(self._start_line) if is_listed else -1

    def _row(self, row: int, samples: int, is_hottest: bool, width: int) -> Strip:
        base = self.plain
        if row == self.cursor:
            base += self._style_of_component("source--cursor")
        style = self.style(self._heat(samples))
        pieces = [("▶" if is_hottest else " ", style), (self._counts_text(row, samples), style)]
        pieces += self._instruction(row, width) if self.by_instruction else self._source_line(row)
        if base.reverse:
            # In reverse video, text colors would become background colors.
            pieces = [(text, Style.null()) for text, _ in pieces]
        return strip_of(pieces, width, base)

    @property
    def _all_samples(self) -> int:
        # Instructions are counted only over the last few seconds, unlike source lines.
        if self.by_instruction:
            return sum(self.weights())
        return self._total or self.listing.samples

    def _heat(self, samples: int) -> str:
        share = samples / (self._all_samples or 1)
        if share >= _MIN_HOT_SHARE:
            return "bad"
        return "warn" if share >= _MIN_WARM_SHARE else "dim"

    def _counts_text(self, row: int, samples: int) -> str:
        if not self._all_samples:
            return ""
        weights = [samples]
        if self._total and self.file is not None:
            weights.append(self.file.samples.get(self._line_numbers[row], 0))
        shares = [share_text(weight, self._all_samples) if weight else "" for weight in weights]
        columns = [share.rjust(_SHARE_CELLS) for share in shares]
        return " ".join([*columns, str(samples or "").rjust(_COUNT_CELLS), ""])

    def _source_line(self, row: int) -> list[Piece]:
        file = self.file
        assert file is not None
        pieces: list[Piece] = [(f"{self._line_numbers[row]:>6} ", self.style("dim"))]
        if not file.lines:
            text = dict(file.excerpt).get(self._line_numbers[row], "")
            return [*pieces, (text, Style.null())]
        highlighted = self._highlighted.get(file.name)
        return pieces + (highlighted[row] if highlighted else [(file.lines[row], Style.null())])

    def _instruction(self, row: int, width: int) -> list[Piece]:
        instructions = self.listing.instructions
        instruction = instructions[row]
        dim = self.style("dim")
        location = _location(instruction)
        if row and row != self.scroll_offset.y and location == _location(instructions[row - 1]):
            location = ""
        count_cells = len(self._counts_text(row, 0)) + 1
        text_cells = max(20, width - count_cells - _ADDRESS_CELLS - _LOCATION_CELLS)
        return [
            (f"{instruction.address:>7x}  ", dim),
            (fit(instruction.text, text_cells), Style.null()),
            (f" {clip_middle(location, _LOCATION_CELLS - 1)}", dim),
        ]

    # Keys and mouse

    def _scroll_to_cursor(self, share_above: float | None = None) -> None:
        height = max(1, self.size.height - len(self._header_lines()))
        if share_above is not None:
            self.scroll_to(y=max(0, self.cursor - int(height * share_above)), animate=False)
        else:
            self.scroll_into_view(self.cursor, height)
        self.redraw()

    def _move_to(self, row: int, share_above: float | None = None) -> None:
        self._cursor_was_moved = True
        self.cursor = max(0, min(row, len(self.weights()) - 1))
        self._scroll_to_cursor(share_above)

    @override
    def offers(self, action: str) -> bool:
        if action.startswith("hot"):
            return any(weight and row != self.cursor for row, weight in enumerate(self.weights()))
        if action == "instructions":
            return bool(self.listing.instructions and self.listing.files)
        if action.startswith("file"):
            return len(self.listing.files) > 1 and not self.by_instruction
        return True

    def action_cursor(self, step: int) -> None:
        """Move the cursor by lines."""
        self._move_to(self.cursor + step)

    def action_page(self, step: int) -> None:
        """Move the cursor by pages."""
        self._move_to(self.cursor + step * max(1, self.size.height - len(self._header_lines()) - 1))

    def action_edge(self, last: int) -> None:
        """Move the cursor to the last line if ``last`` is 1, or to the first."""
        self._move_to(len(self.weights()) - 1 if last else 0)

    def action_hot(self, step: int) -> None:
        """Move the cursor to the next colder (1) or hotter (-1) row, by sample count."""
        weights = self.weights()
        rows = sorted((r for r, n in enumerate(weights) if n), key=lambda r: -weights[r])
        if rows:
            index = rows.index(self.cursor) + step if self.cursor in rows else 0
            self._move_to(rows[index % len(rows)], share_above=0.5)

    def action_instructions(self) -> None:
        """Switch between source lines and machine instructions."""
        if self.listing.instructions and self.listing.files:
            self.by_instruction = not self.by_instruction
            self._reset_cursor()

    def action_file(self, step: int) -> None:
        """Show the next or the previous file that contributes to the function."""
        if len(self.listing.files) > 1 and not self.by_instruction:
            self._file_index = (self._file_index + step) % len(self.listing.files)
            self._reset_cursor()

    def on_click(self, event: events.Click) -> None:
        """Move the cursor to the clicked line."""
        offset = event.get_content_offset(self)
        if offset is not None and offset.y >= len(self._header_lines()):
            row = self.scroll_offset.y + offset.y - len(self._header_lines())
            if row < len(self.weights()):
                self._move_to(row)


def _location(instruction: Instruction) -> str:
    return f"{short_path(instruction.file)}:{instruction.line}" if instruction.line else ""


def describe_listing(listing: Listing) -> list[str]:
    """Return notes on where a listing's samples come from and what is missing.

    The notes leave out the sample count, because the screen shows it for the whole function.
    """
    sentences = []
    samples = listing.total or listing.samples
    if samples and (listing.files or listing.instructions):
        text = f"Lines are from the {listing.sampler}" if listing.sampler else "Lines are from perf"
        if listing.seconds is not None:
            text += f", over {listing.seconds:.0f} s"
        without_line = listing.samples - sum(file.weight for file in listing.files)
        if listing.files and not listing.sampler and without_line > 0:
            text += f"; {share_text(without_line, listing.samples)} had no line number"
        sentences.append(f"{text}.")
    sentences += describe_missing_text(listing)
    if listing.remark:
        sentences.append(listing.remark)
    return sentences


def describe_missing_text(listing: Listing) -> list[str]:
    """Return a list with one note if a file of the listing lacks source code, or else []."""
    file = next((file for file in listing.files if not file.lines), None)
    if file is None:
        return []
    if file.excerpt:
        return ["Only the lines with samples were recorded."]
    missing = f"No source for {file.name.rpartition('/')[2]}"
    return [f"{missing}." if listing.instructions else f"{missing}; showing line numbers only."]
