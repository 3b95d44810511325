"""The flamegraph widget: boxes in rows, and lines that say what the box under the cursor is. Keys
and mouse move over the boxes, zoom, search and turn them.

Each box is a node of the call tree in `FlameState`, which also knows selection, zoom and search. A
node is a number, 0 for "all". Its depth is its row; on which line that is depends on the scrolling,
and on whether the root is at the bottom.
"""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar

from rich.style import Style
from textual import events
from textual.geometry import Offset, Size
from textual.message import Message
from textual.strip import Strip

from kvtop.profile.frames import KIND_NAMES, Frame, Kind
from kvtop.profile.labels import object_name
from kvtop.profile.layout import Box
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import Groups, TreeOptions
from kvtop.state.sources import SourceIndex
from kvtop.util.formatting import amount, percent
from kvtop.util.user_regex import Pattern
from kvtop.widgets.flamegraph.rows import COMPONENTS, BoxStyle, Palette, draw_plain_row, draw_row
from kvtop.widgets.flamegraph.state import FlameState
from kvtop.widgets.keys import NEXT, Key
from kvtop.widgets.samples import place
from kvtop.widgets.toolkit.line import Piece, clip_middle, shorten, width_of, wrap
from kvtop.widgets.toolkit.pane import LineWidget

_CALLERS_ABOVE_ZOOM = 2


class Flamegraph(LineWidget):
    """The colours of kinds are those of Okabe and Ito, which the colour-blind can tell apart."""

    NAME = "Flamegraph"
    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("up,k down,j", "climb(True) climb(False)"),
        Key("left right", "sibling(-1) sibling(1)"),
        Key("pageup pagedown", "page(-1) page(1)"),
        Key("home end", "edge(0) edge(1)"),
        Key("N n", "match(-1) match(1)", NEXT, shown="n N"),
        Key("", "invert", "upside down: root at the bottom"),
        Key("", "reverse", "callers first: functions that ran, then who called them"),
        Key("", "copy_name", "copy the function's name"),
    )

    class FunctionAsked(Message):
        """Somebody wants to see the lines of a function."""

        def __init__(self, frame: Frame) -> None:
            super().__init__()
            self.frame = frame

    COMPONENT_CLASSES: ClassVar[set[str]] = {
        *COMPONENTS.values(),
        "flame--selected",
        "flame--match",
    }
    DEFAULT_CSS = """
    Flamegraph {
        overflow-y: scroll;
        & > .flame--python { background: #e69f00; }
        & > .flame--native { background: #56b4e9; }
        & > .flame--kernel { background: #cc79a7; }
        & > .flame--glue { background: #009e73; }
        & > .flame--unknown { background: #4d4d4d; }
        & > .flame--group { background: $panel-lighten-1; }
        & > .flame--selected { color: $background; background: $foreground; text-style: bold; }
        & > .flame--match {
            color: #000000;
            background: #f0e442;
            text-style: bold;
        }
        &:ansi {
            & > .flame--python { background: ansi_yellow; }
            & > .flame--native { background: ansi_cyan; }
            & > .flame--kernel { background: ansi_magenta; }
            & > .flame--glue { background: ansi_green; }
            & > .flame--unknown { background: ansi_white; }
            & > .flame--group { background: ansi_white; }
            & > .flame--selected {
                color: ansi_default;
                background: ansi_default;
                text-style: bold reverse;
            }
            & > .flame--match {
                color: ansi_black;
                background: ansi_bright_green;
                text-style: bold underline;
            }
        }
    }
    """

    def __init__(self, table: StackTable, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.state = FlameState(table, TreeOptions(fold_runtime=True))
        self.unit = "samples"
        self.caption = ""
        self.empty = ""
        """Text while there are no boxes; by default it says that there are no samples."""
        self.root_at_bottom = False
        self.mouse: Offset | None = None
        """The cell where the mouse rests; None when it is elsewhere or a key came after it."""
        self.hovered: int | None = None
        """The box under the mouse; it changes when boxes move under a resting mouse."""
        self.by_layer = False
        self._palette: Palette | None = None
        self._rows: dict[int, Strip] = {}
        self._matched_key: object = None
        self._matched = 0

    # Data

    def set_groups(self, groups: Groups, caption: str = "") -> None:
        moved = self.state.set_groups(groups)
        has_new_caption = caption != self.caption
        self._set_caption(caption)
        if moved:
            self._lay_out()
        elif has_new_caption:
            self.redraw()

    def on_unmount(self) -> None:
        self.state.let_go()

    def _set_caption(self, caption: str) -> None:
        self.caption = caption
        self.update_border()

    def update_border(self) -> None:
        self.set_subtitle(*self.caption.split(" · "))

    def _lay_out(self) -> None:
        self._rows.clear()
        width = self.inner_width
        if width:
            self.state.lay_out(width)
            self.state.ensure_drawn()
            self._fit_height()
        self.redraw()

    def on_resize(self, event: events.Resize) -> None:
        if self._geometry == self._drawn_geometry:
            return  # Textual also sends this when a screen comes back.
        self._lay_out()
        self.update_border()
        if self.root_at_bottom:
            self.scroll_to(y=self.max_scroll_y, animate=False)

    def restyle(self) -> None:
        super().restyle()
        self._palette = None
        self._rows.clear()

    # Drawing

    def draw(self, width: int, height: int) -> list[Strip]:
        if self.state.lay_out(width):
            self._rows.clear()
        self.hovered = None if self.mouse is None else self.node_at(self.mouse)
        lines = [self._row_strip(self._row_at(y), width) for y in range(self.visible_rows)]
        if not self.state.tree.total[0]:
            reason = wrap(self.empty or f"no {self.unit} in this time", width)[: self.visible_rows]
            lines[: len(reason)] = [self.line([(text, self.style("dim"))]) for text in reason]
        foot = (self._name_line, self._weight_line, self._legend_line)[: self.foot_height]
        return lines + [draw_line(width) for draw_line in foot]

    @property
    def foot_height(self) -> int:
        return 3 if self.size.height >= 14 else 2 if self.size.height >= 8 else 1

    @property
    def visible_rows(self) -> int:
        return max(1, self.size.height - self.foot_height)

    @property
    def _row_count(self) -> int:
        """The rows to scroll through, blank ones included."""
        return max(len(self.state.layout.rows), self.visible_rows)

    def _fit_height(self) -> None:
        self.set_content_size(Size(self.size.width, self._row_count + self.foot_height))

    def _line_of(self, row: int) -> int:
        return self._row_count - 1 - row if self.root_at_bottom else row

    def _row_at(self, y: int) -> int:
        line = y + self.scroll_offset.y
        return self._row_count - 1 - line if self.root_at_bottom else line

    def node_at(self, cell: Offset) -> int | None:
        if not 0 <= cell.y < self.visible_rows:
            return None
        row = self._row_at(cell.y)
        # Several narrow boxes can share a cell: the one in its middle counts most.
        tries = (self.state.layout.at(row, cell.x + part) for part in (0.5, 0.1, 0.9))
        return next((box.node for box in tries if box is not None), None)

    @property
    def palette(self) -> Palette:
        if self._palette is None:
            bases = {
                kind: self.get_component_styles(name).background
                for kind, name in COMPONENTS.items()
            }
            app = self.app
            mono = app.no_color and app.native_ansi_color
            self._palette = Palette(bases, self.background_colors[1], mono)
        return self._palette

    def _row_strip(self, row: int, width: int) -> Strip:
        """Draw a row; it is kept unless the cursor or the mouse is in it."""
        boxes = self.state.layout.rows[row] if 0 <= row < len(self.state.layout.rows) else ()
        if not boxes:
            return self.blank()
        depth = self.state.tree.depth
        if any(n is not None and depth[n] == row for n in (self.state.selected, self.hovered)):
            return self._draw_row(boxes, width)
        strip = self._rows.get(row)
        if strip is None:
            strip = self._rows[row] = self._draw_row(boxes, width)
        return strip

    def _draw_row(self, boxes: tuple[Box, ...], width: int) -> Strip:
        draw = draw_plain_row if self.palette.mono else draw_row
        return draw(boxes, width, self._box_style, self._label, self.plain)

    def _box_style(self, node: int) -> BoxStyle:
        if node == self.state.selected and (node or self.has_focus):
            return self._component_style("flame--selected")
        if node == self.hovered:
            return self.palette.style_of(self.state.tree.frame_at(node), "bright")
        return self._steady_style(node)

    def _steady_style(self, node: int) -> BoxStyle:
        """The style of a box without cursor and mouse."""
        state = self.state
        frame = state.tree.frame_at(node)
        if state.matches(node):
            return self._component_style("flame--match")
        is_above_zoom = state.tree.depth[node] < state.tree.depth[state.zoom]
        emphasis = "faded" if is_above_zoom or state.pattern is not None else ""
        if self.by_layer and node:
            # The colour is that of the kind of work, which is the group's name in the first row.
            while state.tree.depth[node] > 1:
                node = state.tree.parent[node]
            return self.palette.style_of_layer(state.tree.frame_at(node).symbol, emphasis)
        return self.palette.style_of(frame, emphasis)

    def _component_style(self, component: str) -> BoxStyle:
        style = self._style_of_component(component)
        if self.palette.mono:
            return BoxStyle(style + Style(color="default", bgcolor="default"), None)
        return BoxStyle(style, None if style.reverse else style.bgcolor)

    def _label(self, node: int, width: int) -> str:
        frame = self.state.table.shown(self.state.tree.frame_at(node))
        if node == 0:
            return shorten(f"all · {amount(self.state.tree.total[0], self.unit)}", width)
        is_file = frame.kind is Kind.PYTHON and frame.symbol == "<module>"
        return shorten(object_name(frame.object) if is_file else frame.symbol, width)

    def _described_node(self) -> int:
        return self.state.selected if self.hovered is None else self.hovered

    def _name_line(self, width: int) -> Strip:
        node = self._described_node()
        frame = self.state.tree.frame_at(node)
        dim = self.style("dim")
        if node == 0:
            return self.line([("all", self.style("bold"))])
        source_of = getattr(self.app, "source_of", None)
        source = "" if source_of is None else source_of(frame)
        frame = self.state.table.shown(frame)
        sources = self.app.store.sources if hasattr(self.app, "store") else SourceIndex()
        parts = KIND_NAMES[frame.kind], place(sources, frame, full=True), source
        origin = "  ".join(filter(None, parts))
        cells = max(width // 2, width - width_of(origin) - 3)
        pieces: list[Piece] = [(clip_middle(frame.symbol, cells), self.style("bold")), ("  ", dim)]
        width_left = width - sum(width_of(text) for text, _ in pieces)
        pieces.append((clip_middle(origin, width_left), dim))
        if self.foot_height == 1:
            total = self.state.tree.total[node]
            share_text = f"{percent(self._percent_of_all(total))}%  "
            pieces.insert(0, (share_text, self.style("accent")))
        return self.line(pieces)

    def _percent_of_all(self, weight: int) -> float:
        total = self.state.tree.total[0]
        return 100 * weight / total if total else 0.0

    def _weight_line(self, width: int) -> Strip:
        tree = self.state.tree
        node = self._described_node()
        dim, null = self.style("dim"), self.style("")
        total, own = tree.total[node], tree.self_weight[node]
        pieces: list[Piece] = [
            ("total ", dim),
            (f"{total:,} ({percent(self._percent_of_all(total))}%)", null),
            ("   self ", dim),
            (f"{own:,} ({percent(self._percent_of_all(own))}%)", null),
        ]
        parent = tree.parent[node]
        if parent >= 0 and tree.total[parent]:
            share_text = percent(100 * total / tree.total[parent])
            pieces += [("   of parent ", dim), (f"{share_text}%", null)]
        pieces.append((f"   {self.unit}", dim))
        if self.state.pattern is not None:
            matched = self._matched_weight()
            pieces += [
                ("   matched ", dim),
                (f"{percent(self._percent_of_all(matched))}%", self.style("accent")),
            ]
        while sum(width_of(text) for text, _ in pieces) > width and len(pieces) > 2:
            pieces.pop()
        return self.line(pieces)

    def _matched_weight(self) -> int:
        key = self.state.revision, self.state.pattern
        if key != self._matched_key:
            self._matched_key = key
            self._matched = self.state.matched_weight()
        return self._matched

    def _legend_line(self, width: int) -> Strip:
        if self.by_layer:
            return self.line([("a colour for each kind of work", self.style("dim"))])
        pieces: list[Piece] = []
        for kind in (Kind.PYTHON, Kind.NATIVE, Kind.KERNEL):
            name = KIND_NAMES[kind]
            frame = Frame(name, "", kind)
            pieces += [(f" {name} ", self.palette.style_of(frame).style), (" ", self.style(""))]
        modes = []
        options = self.state.options
        if options.inverted:
            modes.append("callers first")
        if self.state.zoom:
            modes.append("zoomed: esc goes back, enter shows the lines")
        if self.state.layout.pruned:
            modes.append(f"{self.state.layout.pruned:,} too narrow to draw")
        used = sum(width_of(text) for text, _ in pieces)
        while modes and used + 1 + len(" · ".join(modes)) > width:
            modes.pop()
        pieces.append((" " + " · ".join(modes), self.style("dim")))
        return self.line(pieces)

    # Keys

    def _on_selection_moved(self) -> None:
        self.mouse = None
        self._show_selected()
        self.redraw()

    def _show_selected(self) -> None:
        self.scroll_into_view(self._line_of(self.state.row), self.visible_rows)

    def action_climb(self, up: bool) -> None:
        if up == self.root_at_bottom:
            self.state.to_child()
        else:
            self.state.to_parent()
        self._on_selection_moved()

    def action_sibling(self, step: int) -> None:
        self.state.to_sibling(step)
        self._on_selection_moved()

    def action_page(self, step: int) -> None:
        self.scroll_to(y=self.scroll_offset.y + step * (self.visible_rows - 1), animate=False)

    def action_edge(self, last: int) -> None:
        self.scroll_to(y=self.max_scroll_y if last else 0, animate=False)

    def look_closer(self) -> None:
        """Zoom into the box; if it has the whole width already, show its lines."""
        if self.state.selected == self.state.zoom:
            self._ask_for_lines()
            return
        self.state.zoom_to(self.state.selected)
        self._on_zoomed()

    def zoom_out(self) -> bool:
        """Undo the last zoom; False where there was none."""
        if not self.state.zoom_out():
            return False
        self._on_zoomed()
        return True

    def _on_zoomed(self) -> None:
        """Scroll to the zoomed box, with few of its callers above."""
        self.mouse = None
        self._lay_out()
        line = self._line_of(self.state.tree.depth[self.state.zoom])
        if self.root_at_bottom:
            top = line + _CALLERS_ABOVE_ZOOM + 1 - self.visible_rows
        else:
            top = line - _CALLERS_ABOVE_ZOOM
        self.scroll_to(y=max(0, top), animate=False, immediate=True)
        self._show_selected()

    def action_match(self, step: int) -> None:
        """Select the next box that matches the search; of narrow ones zoom to the heaviest."""
        if self.state.next_match(step):
            self._on_selection_moved()
        elif self.state.zoom_to_match():
            self._on_zoomed()
        else:
            hint = ": a shows all code." if self.state.options.fold_runtime else "."
            self.notify(f"No function matches{hint}", timeout=4, markup=False)

    def search(self, pattern: Pattern | None) -> None:
        self.state.search(pattern)
        self._rows.clear()
        self.redraw()

    def action_invert(self) -> None:
        self.root_at_bottom = not self.root_at_bottom
        self._lay_out()
        self._show_root()

    def _show_root(self) -> None:
        self.scroll_to(y=self.max_scroll_y if self.root_at_bottom else 0, animate=False)

    def _set_options(self, options: TreeOptions) -> None:
        self.mouse = None
        self.state.set_options(options)
        self._lay_out()

    def action_reverse(self) -> None:
        options = self.state.options
        self._set_options(replace(options, inverted=not options.inverted))
        self._show_root()

    def show_runtime(self, shown: bool) -> None:
        """Show or hide the code that starts threads and runs the event loop."""
        if shown is self.state.options.fold_runtime:
            self._set_options(replace(self.state.options, fold_runtime=not shown))

    def _ask_for_lines(self) -> None:
        frame = self.state.tree.frame_at(self.state.selected)
        if frame.kind is not Kind.GROUP:
            self.post_message(self.FunctionAsked(frame))

    def action_copy_name(self) -> None:
        """Copy the selected function's name to the clipboard (OSC 52)."""
        name = self.state.tree.frame_at(self.state.selected).symbol
        self.app.copy_to_clipboard(name)
        self.notify("name copied", timeout=2)

    # Mouse

    def on_mouse_move(self, event: events.MouseMove) -> None:
        self.mouse = event.get_content_offset(self)
        if self.mouse is None or self.node_at(self.mouse) != self.hovered:
            self.redraw()

    def on_leave(self, event: events.Leave) -> None:
        self.mouse = None
        self.redraw()

    def on_click(self, event: events.Click) -> None:
        """Zoom into the box; on the zoomed box, go back; the right button shows its lines."""
        if event.chain > 1:
            # The second half of a double click would go back at once.
            return
        offset = event.get_content_offset(self)
        node = None if offset is None else self.node_at(offset)
        if node is None:
            return
        self.state.select(node)
        if event.button == 3:
            self._on_selection_moved()
            self._ask_for_lines()
            return
        if node == self.state.zoom:
            self.state.zoom_out()
        else:
            self.state.zoom_to(node)
        self._on_zoomed()
