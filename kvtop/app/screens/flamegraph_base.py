"""The base of the flamegraph screens: a flamegraph with linked tables of functions below it.

The selection is shared. Selecting a frame moves the cursor of the top-functions table, moving that
cursor selects the function's widest frame, and both update the callers and callees.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import ClassVar, override

from msgspec.structs import replace
from textual import events
from textual.app import ComposeResult
from textual.containers import Container, Horizontal

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.source_locations import SourceLocator
from kvtop.analysis.functions.tables import listed_functions, listed_symbols
from kvtop.analysis.stacks.outer_frames import without_boilerplate
from kvtop.analysis.stacks.trim_stacks import is_hidden, trim_groups, trim_stacks
from kvtop.app.screens.base import ProfileScreen
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.modules import display_name
from kvtop.model.profile.neighbors import neighbors
from kvtop.model.profile.stacks import PinnedStacks, merge_counts
from kvtop.model.profile.tree import ROOT, Groups, ViewOptions
from kvtop.util.user_regex import Pattern
from kvtop.widgets.dialogs import PromptScreen
from kvtop.widgets.flamegraph.tables import FunctionTable, NeighborTable, TopFunctions
from kvtop.widgets.flamegraph.widget import Flamegraph
from kvtop.widgets.interfaces import Viewer
from kvtop.widgets.key_bar import KeyBar, KeyHint
from kvtop.widgets.keys import ALL_FRAMES_HELP, Key
from kvtop.widgets.samples import location, open_label

_MIN_HEIGHT_FOR_TABLES = 18
_MIN_SIZE_FOR_NEIGHBORS = 80, 24
_MIN_WIDTH_FOR_THREE_TABLES = 170
_MIN_HEIGHT_OF_TABLES = 12
"""Minimum height of the function tables, in lines. It fits nine functions, and beside them three
callers above three callees."""
_BORDER_LINES = 2
_FOOTER_LINES = 1
_BORDER_AND_SCROLLBAR_CELLS = 3
_MIN_GRAPH_HEIGHT = 7
_RARELY_NEEDED_KEYS = ("f", "H", "t", "r", "w", "space", "[ ]", "+/-")
"""Global keys that are the first to be dropped from this screen's footer when space runs out."""
_LAST_RANK = 9
_MIN_WIDTH_FOR_LONG_WORDS = 88
_SHORT_WORDS = {"save SVG": "save", "functions": "table"}
"""Shorter labels for a narrow footer, so that search, baseline and compare fit into 80 columns."""
_RANKS = {"/": 0, "tab": 1, "n N": 3}
"""Overrides of the keys' ranks in the footer. A higher rank means a lower priority. The n key has
low priority because the title of the selected stack also mentions that key.
"""


class GraphScreen(ProfileScreen):
    """Base class of the screens that show a flamegraph above linked tables of functions.

    A subclass passes its stacks to ``show_groups`` in its ``rebuild``.
    """

    KEYS: ClassVar[tuple[Key, ...]] = (
        Key("a", "toggle_all_frames", ALL_FRAMES_HELP, "all frames", rank=3),
        Key("g", "group", "Group the stacks by process, thread or role", "group", rank=4),
    )  # fmt: skip
    AUTO_FOCUS = "#flamegraph"
    DEFAULT_CSS = """
    GraphScreen {
        & > Flamegraph { height: 1fr; }
        & > #tables { height: 1fr; }
        & TopFunctions { width: 3fr; }
        & NeighborTable { width: 1fr; height: 1fr; }
    }
    """

    def __init__(self, viewer: Viewer) -> None:
        super().__init__(viewer)
        self.flamegraph = Flamegraph(self.state.table, id="flamegraph")
        self.flamegraph.locate = partial(location, viewer, detailed=True)
        self.graph = self.flamegraph
        """The graph that the tables are linked to, and that the keys act on."""
        self._raw_groups: dict[Flamegraph, Groups] = {}
        self._held = PinnedStacks(self.state.table)
        self._locator = SourceLocator(self.state)
        self.functions = TopFunctions(viewer)
        self.callers = NeighborTable(viewer, "Callers")
        self.callees = NeighborTable(viewer, "Callees")
        self._neighbor_tables = Container(self.callers, self.callees, id="neighbors")
        self._tables = Horizontal(self.functions, self._neighbor_tables, id="tables")

    # Subclasses implement these

    def rebuild(self) -> None:
        """Recompute the stacks after a setting has changed."""
        raise NotImplementedError

    @property
    def graphs(self) -> list[Flamegraph]:
        """All graphs, including hidden ones. The visible ones are in order from top to bottom."""
        return [self.flamegraph]

    @property
    def has_tables(self) -> bool:
        """Whether the terminal is tall enough for tables below the graph."""
        return self.app.size.height >= _MIN_HEIGHT_FOR_TABLES

    def leave(self) -> None:
        """Close the screen."""
        self.dismiss()

    def open_function(self, function: Frame) -> None:
        """Open the source and the callers of a function."""
        self.viewer.show_function(function)

    def open_label(self, function: Frame) -> str:
        """Return the footer's label for the key that opens ``function``."""
        return open_label(function)

    # Layout

    @override
    def compose(self) -> ComposeResult:
        yield self.flamegraph
        yield self._tables
        yield KeyBar()

    @override
    def on_mount(self) -> None:
        self.rebuild()

    def on_unmount(self) -> None:
        """Unpin the displayed stacks, so that they can be freed."""
        self._held.release()

    @override
    def forget(self) -> None:
        super().forget()
        self._raw_groups.clear()
        self._held.release()
        self._locator = SourceLocator(self.state)
        self.graph = self.flamegraph
        self.set_focus(self.flamegraph)

    def set_visible(self, graph: Flamegraph, visible: bool) -> None:
        """Show or hide a graph.

        A graph is not mounted until it is first shown, so that the screen opens faster.
        """
        graph.display = visible
        # A refresh may come before `compose`. In that case, `on_mount` rebuilds the graphs and
        # mounts this one.
        if visible and graph.parent is None and self._tables.is_attached:
            self.mount(graph, before=self._tables)

    def on_resize(self, event: events.Resize) -> None:
        """Lay the panes out for the new size."""
        self.arrange_panes()

    def arrange_panes(self, may_shrink: bool = True) -> None:
        """Size each graph to fit its stacks, and give the remaining height to the tables.

        If too little is left, the tables are collapsed until Tab gives them the focus.
        """
        width, height = self.app.size
        min_width, min_height = _MIN_SIZE_FOR_NEIGHBORS
        self._tables.display = self.has_tables
        self._neighbor_tables.display = width >= min_width and height >= min_height
        # Inline styles, because toggling a CSS class would restyle the whole screen.
        is_wide = width >= _MIN_WIDTH_FOR_THREE_TABLES
        self._neighbor_tables.styles.layout = "horizontal" if is_wide else "vertical"
        self._neighbor_tables.styles.width = "4fr" if is_wide else "2fr"
        graphs = [graph for graph in self.graphs if graph.display]
        # No graph is displayed while the screen is being removed.
        if not self.has_tables or not graphs:
            for graph in graphs:
                graph.styles.height = "1fr"
            if graphs and isinstance(self.focused, FunctionTable):
                self.set_focus(self.graph)
            return
        wanted = []
        for graph in graphs:
            lines = graph.preferred_height(width - _BORDER_AND_SCROLLBAR_CELLS) + _BORDER_LINES
            wanted.append(
                max(lines, _MIN_GRAPH_HEIGHT, 0 if may_shrink else graph.outer_size.height)
            )
        free_lines = height - _FOOTER_LINES
        table_lines = free_lines - sum(wanted)
        if table_lines < _MIN_HEIGHT_OF_TABLES:
            is_needed = isinstance(self.focused, FunctionTable)
            table_lines = max(_MIN_HEIGHT_OF_TABLES, free_lines // 3) if is_needed else 0
        self._tables.styles.height = table_lines
        for graph, lines in zip(graphs, _divide(free_lines - table_lines, wanted), strict=True):
            graph.styles.height = lines

    # Data

    def show_groups(self, graph: Flamegraph, groups: Groups, caption: list[str]) -> None:
        """Show grouped stacks in ``graph``, and update the tables if it is the active graph.

        Runtime frames are trimmed unless the user shows all frames.
        """
        table, all_frames = self.state.table, self.viewer.scope.all_frames
        self._raw_groups[graph] = {name: stacks for name, stacks in groups.items() if stacks}
        all_counts = (counts for raw in self._raw_groups.values() for counts in raw.values())
        self._held.pin(stack for counts in all_counts for stack in counts)
        trimmed = trim_groups(table, self._raw_groups[graph], all_frames)
        graph.state.hidden_callers = {}
        if not all_frames:
            trimmed, graph.state.hidden_callers = without_boilerplate(table, trimmed)
        parts = [*caption, "all frames" if all_frames else ""]
        graph.hides_frames = not all_frames
        graph.state.set_untrimmed({} if all_frames else self._raw_groups[graph])
        graph.set_groups(trimmed or {"": {}}, " · ".join(filter(None, parts)))
        if graph is not self.graph:
            return
        if self.functions.awaits_items:
            # The first paint must not wait for the tables.
            self.call_after_refresh(self._fill_tables)
        else:
            self._update_tables()

    def _fill_tables(self) -> None:
        if self.functions.awaits_items and self in self.app.screen_stack:
            self._update_tables()

    @property
    def raw_counts(self) -> Mapping[int, int]:
        """The active graph's weights by stack ID, with hidden frames still included."""
        return merge_counts(self._raw_groups.get(self.graph, {}).values())

    def function_rows(self) -> list[AppFunction]:
        """Return the active graph's functions, or its raw symbols if all frames are shown."""
        table, counts = self.state.table, self.raw_counts
        if self.viewer.scope.all_frames:
            return listed_symbols(table, counts)
        return self._locator.locate(listed_functions(table, counts), counts)

    def shown(self) -> ViewOptions:
        """Return the stacks in the active graph, for saving."""
        state, raw = self.graph.state, self._raw_groups.get(self.graph, {})
        untrimmed = trim_groups(self.state.table, raw, all_frames=True)
        all_frames = self.viewer.scope.all_frames
        return ViewOptions(untrimmed, state.options, state.search_text, all_frames)

    @override
    def on_scope_changed(self) -> None:
        self.rebuild()

    # The shared selection

    def activate(self, graph: Flamegraph) -> None:
        """Make ``graph`` the active graph, whose functions the tables list."""
        self.graph.is_linked = False
        self.graph.redraw()
        self.graph = graph
        self.functions.set_filter(graph.state.pattern)
        self._update_tables()

    @override
    def on_descendant_focus(self) -> None:
        focused = self.focused
        if isinstance(focused, FunctionTable):
            self._fill_tables()  # The next key press may already be queued.
        if isinstance(focused, Flamegraph) and focused is not self.graph:
            self.activate(focused)
        self.graph.is_linked = isinstance(focused, FunctionTable)
        if focused is self.functions and self.graph.selected_function is None:
            self._follow_table()
        self.arrange_panes()
        self.graph.redraw()

    def _update_tables(self) -> None:
        total = sum(self.raw_counts.values())
        self.functions.show_functions(self.function_rows(), total, self.graph.unit)
        self.callers.with_lines = self.callees.with_lines = self.functions.with_lines
        if self.functions.has_focus:
            self._follow_table()
        else:
            self._follow_graph()

    def on_flamegraph_selection_changed(self) -> None:
        """Select the frame's function in the tables, and enlarge the graph if a zoom needs it."""
        self._follow_graph()
        self.arrange_panes(may_shrink=False)

    def on_top_functions_cursor_moved(self) -> None:
        """Select the table's function in the graph."""
        self._follow_table()

    def _follow_graph(self) -> None:
        if self.graph.selected_function is not None:
            self.functions.reveal(self.graph.selected_function)
        self._update_neighbors()

    def _follow_table(self) -> None:
        row = self.functions.chosen
        if row is not None and row.frame != self.graph.selected_function:
            self.graph.select_function(row.frame)
        self._update_neighbors()

    def _update_neighbors(self) -> None:
        function = self.graph.selected_function
        if function is None and self.functions.chosen is not None:
            function = self.functions.chosen.frame
        table, counts = self.state.table, merge_counts(self.graph.state.groups.values())
        if function is not None and is_hidden(function):
            # The table can list a function that the graph hides.
            counts = trim_stacks(table, self.raw_counts, all_frames=True)
        callers, callees = (
            neighbors(table, counts, table.intern(function)) if function else ({}, {})
        )
        name = display_name(table.display_frame(function)) if function else ""
        total = self.graph.state.tree.total[ROOT]
        self.callers.show_calls(name, callers, total, self.graph.unit)
        self.callees.show_calls(name, callees, total, self.graph.unit)
        self.show_hints()

    def on_flamegraph_source_requested(self, event: Flamegraph.SourceRequested) -> None:
        """Open the function of the selected frame."""
        self.open_function(event.frame)

    def on_function_table_chosen(self, event: FunctionTable.Chosen) -> None:
        """Open a function chosen in the main table, or select a caller or callee in the graph."""
        if event.table is self.functions:
            self.open_function(event.function)
        else:
            self.graph.select_function(event.function)
            self._follow_graph()

    # Keys

    @override
    def open_selection(self) -> None:
        focused = self.focused
        (focused if isinstance(focused, FunctionTable) else self.graph).open_selection()

    @override
    def back(self) -> None:
        """Handle Escape: end the search, or else zoom out, or else close the screen."""
        if self.graph.state.pattern is not None:
            self._set_pattern(None)
        elif not self.graph.zoom_out():
            self.leave()

    @override
    def search(self) -> None:
        def go_to_first_match(text: str | None) -> None:
            if text:
                self.graph.action_match(1)

        prompt = PromptScreen(
            "Search", self.graph.state.pattern, self._set_pattern, self.state.table.symbols()
        )
        self.app.push_screen(prompt, go_to_first_match)

    def _set_pattern(self, pattern: Pattern | None) -> None:
        self.graph.search(pattern)
        self.functions.set_filter(pattern)
        self._follow_graph()

    def action_toggle_all_frames(self) -> None:
        """Show or hide the frames of interpreters and runtimes."""
        self.viewer.scope = replace(self.viewer.scope, all_frames=not self.viewer.scope.all_frames)
        self.rebuild()

    # Footer

    def footer_overrides(self) -> dict[str, str]:
        """Return the footer labels that depend on the screen's state, by key. "" hides a key."""
        state = self.graph.state
        words = {"enter": self._enter_word(), "tab": self._tab_word()}
        if state.pattern is not None:
            words |= {"esc": "end search", "n N": "next match"}
        elif state.zoom != ROOT:
            words["esc"] = "zoom out"
        if self.viewer.scope.all_frames:
            words["a"] = "fewer frames"
        if not state.tree.total[ROOT]:
            words |= {"s": "", "/": "", "a": "", "g": "", "tab": ""}
        return words

    def _enter_word(self) -> str:
        focused = self.focused
        if isinstance(focused, FunctionTable):
            if focused.chosen is None:
                return ""
            return self.open_label(focused.chosen.frame) if focused is self.functions else "select"
        if self.graph.state.selected != self.graph.state.zoom:
            return "zoom"
        function = self.graph.selected_function
        return "" if function is None else self.open_label(function)

    def _tab_word(self) -> str:
        if not self.has_tables:
            return ""
        # No graph is displayed while the application shuts down.
        displayed = [graph for graph in self.graphs if graph.display]
        return "functions" if self.focused in displayed[-1:] else "next pane"

    @override
    def hints(self) -> list[KeyHint]:
        words = self.footer_overrides()
        hints = []
        for hint in super().hints():
            rank = _LAST_RANK if hint.key in _RARELY_NEEDED_KEYS else hint.rank
            rank = _RANKS.get(hint.key, rank)
            text = words.get(hint.key, hint.text)
            if self.app.size.width < _MIN_WIDTH_FOR_LONG_WORDS:
                text = _SHORT_WORDS.get(text, text)
            if text:
                hints.append(replace(hint, text=text, rank=rank))
        return hints


def _divide(lines: int, wanted: list[int]) -> list[int]:
    if len(wanted) == 1:
        return [lines]
    first, second = wanted
    second = min(second, max(lines // 3, lines - first))
    return [lines - second, second]
