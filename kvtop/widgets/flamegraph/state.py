"""The zoom, selection and search of a flamegraph, and how keys move them. No drawing.

Zoom and selection are remembered as paths of frames, so they stay where they are while the
tree changes under them.
"""

from __future__ import annotations

from kvtop.profile.diff import Change, Scale, Side, both_trees
from kvtop.profile.frames import Frame, Kind
from kvtop.profile.layout import Box, Layout, layout
from kvtop.profile.stacks import HeldStacks, StackTable
from kvtop.profile.tree import ROOT, Groups, TreeOptions, call_tree
from kvtop.util.user_regex import Pattern

MIN_CELLS_OF_BOX = 0.25


class FlameState:
    def __init__(self, table: StackTable, options: TreeOptions) -> None:
        self.table = table
        self.options = options
        self.revision = 0  # counts how often the tree was built
        self.tree = call_tree({}, table)
        self.layout = Layout((), 0)
        self.zoom = ROOT
        self.selected = ROOT
        self.pattern: Pattern | None = None
        self._groups: Groups = {}
        self._zoom_path: tuple[Frame, ...] = ()
        self._earlier_zoom_paths: list[tuple[Frame, ...]] = []
        self._selected_path: tuple[Frame, ...] = ()
        self._layout_key: object = None
        self._renamed = table.renamed
        self._known_matches: dict[Frame, bool] = {}
        self._held = HeldStacks(table)  # keeps the shown stacks, even if the ring drops them

    # Data

    def set_groups(self, groups: Groups) -> bool:
        """Build the tree of these groups; False where they are the same as before."""
        before = self._groups, self._renamed
        self._groups, self._renamed = groups, self.table.renamed
        if (self._groups, self._renamed) == before:
            return False
        self._held.hold(stack for counts in groups.values() for stack in counts)
        self._build()
        return True

    def let_go(self) -> None:
        self._held.let_go()

    def set_options(self, options: TreeOptions) -> None:
        if options.inverted is not self.options.inverted:
            self._zoom_path = self._selected_path = ()
            self._earlier_zoom_paths.clear()
        self.options = options
        self._build()

    def _build(self) -> None:
        options = self.options
        self.tree = call_tree(
            self._groups, self.table, options.hides, reverse=options.inverted, raw=True
        )
        self._on_tree_built()

    def _on_tree_built(self) -> None:
        self.revision += 1
        self.zoom = self.tree.find(self._zoom_path)
        self.selected = self.tree.find(self._selected_path)

    def lay_out(self, width: int) -> bool:
        key = self.revision, self.zoom, width
        if key == self._layout_key:
            return False
        self._layout_key = key
        self.layout = layout(self.tree, width, self.zoom, min_width=MIN_CELLS_OF_BOX)
        return True

    # Search

    def search(self, pattern: Pattern | None) -> None:
        self.pattern = pattern
        self._known_matches.clear()

    def matches(self, node: int) -> bool:
        """Whether the search matches this box; the root and the names of groups never do."""
        if self.pattern is None or node == ROOT:
            return False
        frame = self.tree.frame_at(node)
        if frame.kind is Kind.GROUP and self.tree.depth[node] == 1:
            return False
        matches = self._known_matches.get(frame)
        if matches is None:
            matches = self._known_matches[frame] = self.pattern.search(frame.symbol) is not None
        return matches

    def matched_weight(self) -> int:
        """The weight of all matching boxes; those inside of others count once."""
        tree, weight, node = self.tree, 0, ROOT
        while self.pattern is not None and node < len(tree):
            if self.matches(node):
                weight += tree.total[node]
                node = tree.ends[node]
            else:
                node += 1
        return weight

    def next_match(self, step: int) -> bool:
        """Select the widest match that is drawn, then the next ones (with -1, the ones before)."""
        drawn = [b for row in self.layout.rows for b in row if self.matches(b.node)]
        if not drawn:
            return False
        boxes = [box.node for box in drawn]
        if self.selected in boxes:
            index = (boxes.index(self.selected) + step) % len(boxes)
        else:
            index = drawn.index(max(drawn, key=lambda box: box.x1 - box.x0))
        self.select(boxes[index])
        return True

    def zoom_to_match(self) -> bool:
        """Zoom to the heaviest match; for when all are too narrow to be drawn."""
        matches = filter(self.matches, range(len(self.tree)))
        node = max(matches, key=self.tree.total.__getitem__, default=ROOT)
        if node != ROOT:
            self.zoom_to(self.tree.parent[node])
            self.select(node)
        return node != ROOT

    # Moving

    def select(self, node: int) -> None:
        self.selected = node
        self._selected_path = self.tree.names(node)

    @property
    def row(self) -> int:
        return self.tree.depth[self.selected]

    def _row_boxes(self, row: int) -> tuple[Box, ...]:
        return self.layout.rows[row] if 0 <= row < len(self.layout.rows) else ()

    def to_parent(self) -> None:
        if self.selected != ROOT:
            self.select(self.tree.parent[self.selected])

    def to_child(self) -> None:
        parent = self.tree.parent
        children = [b for b in self._row_boxes(self.row + 1) if parent[b.node] == self.selected]
        if children:
            self.select(max(children, key=lambda b: b.x1 - b.x0).node)

    def to_sibling(self, step: int) -> None:
        nodes = [box.node for box in self._row_boxes(self.row)]
        if self.selected in nodes:
            index = nodes.index(self.selected) + step
            if 0 <= index < len(nodes):
                self.select(nodes[index])

    def ensure_drawn(self) -> None:
        """Move a selection that is not drawn (zoomed away, too narrow) to a box that is."""
        node = self.selected
        while node >= 0:
            if any(b.node == node for b in self._row_boxes(self.tree.depth[node])):
                break
            node = self.tree.parent[node]
        if node != self.selected:
            self.select(node if node >= 0 else self.zoom)

    # Zoom

    def zoom_to(self, node: int) -> None:
        if node == self.zoom:
            return
        self._earlier_zoom_paths.append(self._zoom_path)
        self._set_zoom(self.tree.names(node))
        self.select(node)

    def zoom_out(self) -> bool:
        if not self._zoom_path:
            return False
        self._set_zoom(self._earlier_zoom_paths.pop() if self._earlier_zoom_paths else ())
        return True

    def _set_zoom(self, names: tuple[Frame, ...]) -> None:
        self._zoom_path = names
        self.zoom = self.tree.find(names)


class DiffState(FlameState):
    """The state of a difference: trees of two sides, with boxes as wide as after."""

    _sides = Side({}, 1.0), Side({}, 1.0)

    def set_sides(self, before: Side, after: Side) -> None:
        self._sides = before, after
        self._held.hold({*before.counts, *after.counts})
        self._build()

    def _build(self) -> None:
        options, (before, after) = self.options, self._sides
        self._before, self.tree = both_trees(
            {"": before.counts},
            {"": after.counts},
            self.table,
            options.hides,
            reverse=options.inverted,
            raw=True,
        )
        self._scale = Scale(before, after, "share")
        self._on_tree_built()

    def change(self, node: int) -> Change:
        return self._scale.change(self._before.total[node], self.tree.total[node])

    def own_change(self, node: int) -> Change:
        return self._scale.change(self._before.self_weight[node], self.tree.self_weight[node])
