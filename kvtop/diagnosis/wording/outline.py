"""Turns an `Outline` into the rows that views print.

A row shows the weight, the category and the chain of one `Part`. For example:

    100%  active time
     60%  ├ on CPU in handle → export (shop.py:17) → json.dumps
     25%  ├ waiting for a lock in pay (shop.py:40)
     15%  └ other

A chain can have dozens of functions, so most of this module ranks them. Each row gets several
texts, which drop the least important function one at a time, and a view takes the longest that
fits. The row with 60% shrinks to "on CPU in export (shop.py:17) → json.dumps", then to "on CPU
in export (shop.py:17)", and finally to "on CPU".

A chain's main function is its last one outside of the standard and system libraries, or else its
last of all. A `Row`, unlike an `OutlineRow`, is an input: one component of the latency of some
requests.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from itertools import groupby, takewhile

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.outline.call_paths import (
    is_application,
    is_call,
    is_closure,
    is_decorator,
    is_framework,
    is_library_work,
    library_entries,
)
from kvtop.analysis.outline.model import (
    COLLECTING_GARBAGE,
    COMPUTING,
    DELAYED_BY_KVTOP,
    IMPORTING,
    InChildren,
    Outline,
    Part,
    ReasonOfRow,
    Statement,
    TimeCategory,
    shown,
    walk,
)
from kvtop.analysis.outline.names import is_generic, is_upkeep, passes_on
from kvtop.analysis.outline.tree import MIN_SHARE_OF_PART
from kvtop.analysis.requests.outline import described_state
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row
from kvtop.diagnosis.model import OutlineRow
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.command import MAX_COMMAND_LENGTH, commands_text
from kvtop.diagnosis.wording.phrases import function_location, function_name, waiting_text
from kvtop.diagnosis.wording.rows import MAX_REQUEST_LENGTH, reason_phrase, row_phrase
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import MAX_NAME_LENGTH, CodeOrigin, code_origin, is_anonymous
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.labels import shorten, strip_arguments
from kvtop.model.profile.packages import installed_package
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text

_MAX_STATEMENT_LENGTH = 46
"""Maximum length of an SQL statement, in characters, in a row that also says what the statement
waits for.
"""
_NAMESPACES = re.compile(r"^([a-z]\w*::)+(?=[A-Z]\w*::)")
"""Matches the namespaces before a class that needs none, as in ``rocksdb::DBImpl::Get``."""
MAX_FUNCTIONS_IN_ROW = 4
_MAX_FUNCTIONS_IN_CHAIN = 6
"""Maximum number of functions that `_whole_chain` returns, which is about two printed lines. A
longer chain loses its outermost callers.
"""

Locate = Callable[[AppFunction, Mapping[int, int]], AppFunction]
"""A callable that fills in a function's source line, given weights by stack ID."""


class OutlineWriter(Struct, frozen=True):
    """Formats a time breakdown tree as printable rows."""

    outline: Outline
    locate: Locate
    is_in_seconds: bool = False
    """Whether the weights are elapsed seconds and are printed as durations, rather than as
    percentages."""
    max_request_length: int = MAX_REQUEST_LENGTH
    max_functions: int = MAX_FUNCTIONS_IN_ROW
    culprits: Set[Frame] = frozenset()
    """The functions that the headline names. Rows that lead to them show their full call chain."""

    def rows(self, total: str) -> tuple[OutlineRow, ...]:
        """Return all rows. ``total`` is the text of the root row; with "", there is no such row."""
        parts, rest = _by_weight(self.outline.parts), self.outline.rest
        if not parts:
            return ()
        has_rest = rest >= MIN_SHARE_OF_PART * self.outline.total
        rows = [self._row("", self.outline.total, [total])] if total else []
        working = [
            part
            for part in parts
            if (part.state is None or part.state.has_function)
            and part.category != COLLECTING_GARBAGE
        ]
        only_computes = all(part.category == COMPUTING and part.chain for part in working)
        # If all work is computing, "on CPU in" before each function would say nothing.
        implied = COMPUTING if only_computes else None
        indent = "" if total else None
        rows += self._rows_of(parts, implied, indent, has_more=has_rest)
        if has_rest:
            rows.append(replace(self._row("└ " if total else "", rest, ["other"]), is_rest=True))
        return tuple(rows)

    def _rows_of(
        self,
        parts: Sequence[Part],
        implied: TimeCategory | None,
        indent: str | None,
        has_more: bool,
    ) -> Iterator[OutlineRow]:
        """Yield the rows for some sibling tree nodes and their descendants.

        ``indent`` is None for top-level rows if there is no root row. Such rows get no tree lines.
        ``has_more`` means that a row labeled "other" will follow the siblings.
        """
        for part in parts:
            is_last = part is parts[-1] and not has_more
            branch = "" if indent is None else indent + ("└ " if is_last else "├ ")
            row = self._row(branch, part.weight, *self.describe(part, implied))
            yield replace(row, state=described_state(part))
            below = "" if indent is None else indent + ("  " if is_last else "│ ")
            children = _by_weight(_children_with_own_lines(part) or part.children)
            children = children or self._sleeps_by_line(part)
            yield from self._rows_of(children, part.category, below, has_more=False)

    def _sleeps_by_line(self, part: Part) -> list[Part]:
        """Return a node for each line that is large enough, if a function sleeps at several."""
        return [
            Part(share * part.weight, part.category, (part.function._replace(line=line),))
            for line, share in part.lines.items()
            if part.category and part.function
            if share * part.weight >= MIN_SHARE_OF_PART * self.outline.total
        ]

    def describe(
        self, part: Part, implied: TimeCategory | None
    ) -> tuple[list[str], AppFunction | None]:
        """Return the possible texts for a tree node's row, and the function that Enter opens.

        The texts are sorted longest first. They omit the time category ``implied``, which the
        parent row already states.
        """
        is_only_category = part.only_dispatches and part.category not in (None, implied)
        chain = [] if is_only_category else self._located_chain(part)
        named = [without_ambiguous_line(part, function) for function in chain]
        texts = self._texts(part, named, None if part.category == implied else part.category)
        return texts, _function_to_open(chain)

    def _row(
        self, branch: str, weight: float, texts: Sequence[str], function: AppFunction | None = None
    ) -> OutlineRow:
        share = weight / self.outline.total
        return OutlineRow(
            duration_text(weight) if self.is_in_seconds else percent(share),
            branch,
            tuple(dict.fromkeys(map(safe_text, texts))),
            function,
            share,
            weight if self.is_in_seconds else None,
        )

    def _located_chain(self, part: Part) -> list[AppFunction]:
        chain = list(part.chain[-1:] if part.calls_back else part.chain)
        for index in _located_indices(chain):
            chain[index] = self.locate(chain[index], part.stacks)
        return chain

    def _texts(
        self, part: Part, chain: Sequence[AppFunction], category: TimeCategory | None
    ) -> list[str]:
        phrase, link = ("", "") if category is None else self.phrase(category, part)
        indices = _by_importance(chain, part.state is ThreadState.UPSTREAM)[: self.max_functions]
        paths = [_path(chain, indices[:count]) for count in range(len(indices), 0, -1)]
        if chain and self._leads_to_culprit(part):
            named = [
                index
                for index, function in enumerate(chain)
                if function.frame in self.culprits and not is_generic(function.frame)
                if is_library_work(function.frame) or is_upkeep(function.frame)
            ][-2:]
            paths.insert(0, _path(chain, list({*indices, *named, *_whole_chain(chain)})))
        if part.is_remainder:
            paths = [f"{path}, called from elsewhere" for path in paths]
        if not phrase:
            return paths
        return [*(f"{phrase}{link}{path}" for path in paths), phrase]

    def _leads_to_culprit(self, part: Part) -> bool:
        """Return whether a tree node or its descendants contain a function that the headline names.

        If the headline names application code, only the node itself is checked, because the
        ancestors of such code are just framework code.
        """
        parts = [part] if any(map(is_application, self.culprits)) else walk([part])
        return any(
            function.frame in self.culprits for candidate in parts for function in candidate.chain
        )

    def phrase(self, category: TimeCategory, part: Part) -> tuple[str, str]:
        """Return the phrase for a category of time, and the words that join it to a call path.

        An example is ``("on CPU", " in ")``.
        """
        match category.about:
            case Row() as row:
                is_call = row.phase in (Phase.CALLING, Phase.CONNECTING) or bool(row.hops)
                # The call count is known only for a whole row, not for its subdivisions.
                is_below = any(
                    parent.category == category and any(child is part for child in parent.children)
                    for parent in walk(self.outline.parts)
                )
                phrase = row_phrase(row, not is_below, self.max_request_length)
                if row.phase is Phase.POOL_QUEUE:
                    return phrase, " behind "
                return phrase, ", from " if is_call else " in "
            case ReasonOfRow(row, reason):
                return reason_phrase(row, reason), " in "
            case Statement(text):
                statement = shorten_request(text, _MAX_STATEMENT_LENGTH)
                return f'"{statement}" {waiting_text(category.state)}', ""
            case InChildren() as commands:
                return commands_text(commands, MAX_COMMAND_LENGTH), ""
        if category == COLLECTING_GARBAGE:
            return "collecting garbage", ""
        if category == DELAYED_BY_KVTOP:
            return "waiting for a CPU that kvtop used (an estimate)", ""
        if category == IMPORTING:
            return "importing modules", ": "
        if category.state is ThreadState.ON_CPU:
            return "on CPU", " in "
        return waiting_text(category.state, category.about or ""), " in "


def without_ambiguous_line(part: Part, function: AppFunction) -> AppFunction:
    """Return ``function``, without its line if the time in ``part`` comes from several lines."""
    if _children_with_own_lines(part) and function.frame == part.chain[-1].frame:
        return function._replace(line=0)
    if part.lines and part.category and part.function and function.frame == part.function.frame:
        return function._replace(line=0)
    is_spread = isinstance(part.about, Row) and function.frame in part.about.on_several_lines
    return function._replace(line=0) if is_spread else function


def _children_with_own_lines(part: Part) -> list[Part]:
    """Return a tree node's children, relabeled to show their lines in the node's last function.

    For example, if ``lookup`` waits for a lock at line 12 and computes at line 16, the row for
    ``lookup`` can show neither line. Each child that is attributed to ``lookup`` then gets
    ``lookup``, with the child's own line, prepended to its call chain. The result is empty if the
    lines agree.
    """
    if not part.chain or part.category is not None:
        return []
    children, lines = [], set()
    for child in shown(part.children):
        if child.function is not None and child.function.frame == part.chain[-1].frame:
            lines.add(child.function.line)
            children.append(replace(child, chain=(child.function, *child.chain)))
        else:
            children.append(child)
    known = lines - {0}
    return children if len(known) > 1 or (known and part.lines) else []


def _path(chain: Sequence[AppFunction], indices: Sequence[int]) -> str:
    located = _located_indices(chain)
    names = {index: row_name(chain[index]) for index in sorted(indices)}
    return " → ".join(
        function_location(chain[index], name) if index in located else name
        for index, name in names.items()
    )


def row_name(function: AppFunction) -> str:
    """Return a function's name without its Go import path, or the namespaces of its class."""
    if function.frame.language == "go":
        return shorten(strip_arguments(function.symbol).rpartition("/")[2], MAX_NAME_LENGTH)
    return _NAMESPACES.sub("", function_name(function))


def _by_weight(parts: Sequence[Part]) -> list[Part]:
    return sorted(shown(parts), key=lambda part: part.weight, reverse=True)


def _last_index(chain: Sequence[AppFunction], matches: Callable[[AppFunction], bool]) -> list[int]:
    return [index for index, function in enumerate(chain) if matches(function)][-1:]


def _main_index(chain: Sequence[AppFunction]) -> list[int]:
    """Return the index of the call chain's most important function, as a list of at most one item.

    That is the innermost function outside the standard and system libraries. If there is none, it
    is the innermost function of all.
    """
    return _last_index(chain, lambda function: not is_call(function.frame)) or _last_index(
        chain, bool
    )


def _located_indices(chain: Sequence[AppFunction]) -> set[int]:
    """Return the indices in a call chain of the functions to print with their line or library."""
    own = _last_index(chain, lambda function: is_application(function.frame))
    ends_in_system = chain and code_origin(chain[-1].frame) is CodeOrigin.SYSTEM
    native = [len(chain) - 1] if ends_in_system else []
    return {*own, *_main_index(chain), *native}


def _whole_chain(chain: Sequence[AppFunction]) -> list[int]:
    """Return the indices to show for a full call chain, omitting dispatch code and library helpers.

    A C++ or Rust library has dozens of layers, so its internal functions are omitted.
    """
    [main] = _main_index(chain)
    last_own = max(_last_index(chain, lambda function: is_application(function.frame)), default=0)
    informative = [
        index
        for index, function in enumerate(chain[: main + 1])
        if is_application(function.frame) or (index >= last_own and not _is_layer(function.frame))
        if _is_caller(chain, index, main) and not _only_passes_on(function.frame)
        if not (is_call(function.frame) and "::" in function.symbol)
    ]
    return informative[-_MAX_FUNCTIONS_IN_CHAIN:]


def _is_layer(frame: Frame) -> bool:
    """Return whether a frame is C++ or Rust code not worth naming: a lambda or library function."""
    if frame.language or not frame.file:
        return False
    return is_closure(frame) or not is_application(frame)


def _has_empty_name(frame: Frame) -> bool:
    """Return whether a caller's name adds nothing. In a compiled library, ``Get`` does not."""
    return is_generic(frame) if is_library_work(frame) else passes_on(frame)


def _only_passes_on(frame: Frame) -> bool:
    return _has_empty_name(frame) or is_decorator(frame) or is_anonymous(frame) or is_closure(frame)


def _by_importance(chain: Sequence[AppFunction], calls_server: bool) -> list[int]:
    """Return the indices of a call chain's functions worth naming, the most important first.

    The innermost application function and the main function (see `_main_index`) come first. Then
    come a call below the main function, the calls that enter and leave libraries, and the main
    function's nearest callers.
    """
    if not chain:
        return []
    [main] = _main_index(chain)
    own = _last_index(chain, lambda function: is_application(function.frame))
    last, first_call = len(chain) - 1, min(main + 1, len(chain) - 1)
    # In a standard library, the call that was written says more than its helpers.
    calls = [first_call] if chain[last].frame.language or "::" in chain[last].symbol else [last]
    deepest = _last_index(chain, lambda function: is_library_work(function.frame))
    calls[:0] = [index for index in deepest if index > main]
    since_own = range(own[0] + 1 if own else 0, main)
    by_package = groupby(since_own, key=lambda index: installed_package(chain[index].frame))
    package = installed_package(chain[main].frame)
    exits = [list(indices)[-1] for name, indices in by_package if name != package]
    exits = [index for index in exits if not _is_layer(chain[index].frame)]
    exits = [index for index in exits if not _only_passes_on(chain[index].frame)]
    callers = list(takewhile(lambda index: _is_caller(chain, index, main), reversed(range(main))))
    callers = [index for index in callers if not _is_layer(chain[index].frame)]
    callers = [index for index in callers if not _has_empty_name(chain[index].frame)]
    if calls_server:  # The functions in the same file are the client's own wrappers.
        outside = [index for index in callers if chain[index].file != chain[main].file]
        callers = outside or callers
    first = [*own, main] if own and chain[own[0]].file else [main, *own]
    entries = library_entries([function.frame for function in chain])[::-1]
    entries = [
        index for index in entries if index - 1 != main or not is_generic(chain[index].frame)
    ]
    return list(dict.fromkeys([*first, *calls, *entries, *exits[-1:], *callers[:2], *exits[::-1]]))


def _is_caller(chain: Sequence[AppFunction], index: int, main: int) -> bool:
    """Return whether ``chain[index]`` is worth naming as a caller of ``chain[main]``.

    A program's entry point and framework code that calls the application are not worth naming.
    """
    own = (function.frame for function in reversed(chain[index : main + 1]))
    innermost = next(filter(is_application, own), None)
    if innermost is not None and is_framework(chain[index].frame, innermost):
        return False
    return chain[index].symbol.replace("::", ".").rpartition(".")[2] not in (
        "main",
        "<module>",
        "{main}",
    )


def _function_to_open(chain: Sequence[AppFunction]) -> AppFunction | None:
    indices = _last_index(chain, lambda function: is_application(function.frame)) or _main_index(
        chain
    )
    return next((chain[index] for index in indices), None)
