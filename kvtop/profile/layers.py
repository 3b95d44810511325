"""What a stack works for: network, log I/O, consensus ... by rules on its frames.

A stack is walked from the frame that ran towards the root; **the first frame with a rule
decides**. Of the rules that match a frame the first in the file counts; one with ``under`` only
where a frame nearer the root matches that. A rule of the layer ``transparent`` lets the walk go on,
as does a frame without a rule. Where no frame decides the stack is ``other``, so that every sample
is in exactly one layer.

Waiting is judged by the same walk, except that the rules of the layer ``scheduler`` are passed
over: every wait ends in the kernel's scheduler, and what is asked is why it was called.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any

from kvtop.profile.frames import FRAME_KINDS_BY_NAME, Frame, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern, PatternError

OTHER = "other"
SCHEDULER = "scheduler"
IDLE = "idle"
TRANSPARENT = "transparent"
BUILT_IN_LAYERS = (
    "network", "log I/O", "consensus", "state machine", "serialisation", "interpreter", "memory",
    SCHEDULER, "lock", IDLE,
)  # fmt: skip
_KINDS = {name: kind for name, kind in FRAME_KINDS_BY_NAME.items() if kind is not FrameKind.GROUP}
_RULE_LINE = re.compile(r"^\s*\[\[\s*rule\s*\]\]")


class RuleError(ValueError):
    """What is wrong with a rules file: one sentence with the rule and its line."""


@dataclass(frozen=True, slots=True)
class Rule:
    """Which frames belong to a layer; every condition that is given must hold.

    The patterns are searched in the frame's parts as the screen shows them; ``kinds`` None is
    any. ``name`` says what sort of work within the layer it is.
    """

    layer: str
    name: str = ""
    symbol: Pattern | None = None
    object: Pattern | None = None
    file: Pattern | None = None
    kinds: frozenset[FrameKind] | None = None
    under: Pattern | None = None

    def matches(self, frame: Frame) -> bool:
        """Whether the frame itself matches; ``under`` is not looked at."""
        return (
            (self.kinds is None or frame.kind in self.kinds)
            and (self.symbol is None or self.symbol.search(frame.symbol) is not None)
            and (self.object is None or self.object.search(frame.object) is not None)
            and (self.file is None or self.file.search(frame.file) is not None)
        )


_OTHER_RULE = Rule(OTHER)


def parse_rules(text: str, compile: Callable[[str], Pattern] = re.compile) -> tuple[Rule, ...]:
    try:
        data = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise RuleError(f"is not valid TOML: {error}") from None
    for key in data:
        if key != "rule":
            raise RuleError(f"has {safe_text(key, 40)!r}; there is nothing but [[rule]]")
    tables = data.get("rule", [])
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise RuleError("has a rule that is no [[rule]]")
    lines = [n for n, line in enumerate(text.splitlines(), 1) if _RULE_LINE.match(line)]
    rules = []
    for number, table in enumerate(tables, 1):
        place = f"rule {number}"
        if len(lines) == len(tables):
            place += f" (line {lines[number - 1]})"
        try:
            rules.append(_rule(table, compile))
        except ValueError as error:
            raise RuleError(f"{place}: {error}") from None
    return tuple(rules)


def _rule(table: Mapping[str, Any], compile: Callable[[str], Pattern]) -> Rule:
    keys = {"kind" if f.name == "kinds" else f.name for f in fields(Rule)}
    for key in table:
        if key not in keys:
            names = ", ".join(sorted(keys))
            raise ValueError(f"there is no {safe_text(key, 40)!r}; there are {names}")
    layer = _text(table, "layer")
    if not layer or layer == OTHER:
        raise ValueError(f"needs a layer, which cannot be {OTHER!r}")
    if not set(table) & {"symbol", "object", "file", "kind"}:
        raise ValueError("needs a symbol, an object, a file or a kind")
    return Rule(
        safe_text(layer, 24),
        safe_text(_text(table, "name"), 60),
        symbol=_pattern(table, "symbol", compile),
        object=_pattern(table, "object", compile),
        file=_pattern(table, "file", compile),
        kinds=_kinds(table),
        under=_pattern(table, "under", compile),
    )


def _text(table: Mapping[str, Any], key: str) -> str:
    value = table.get(key, "")
    if not isinstance(value, str):
        raise ValueError(f"{key} must be text in quotes")
    return value


def _pattern(
    table: Mapping[str, Any], key: str, compile: Callable[[str], Pattern]
) -> Pattern | None:
    if key not in table:
        return None
    text = _text(table, key)
    try:
        return compile(text)
    except (re.error, PatternError) as error:
        raise ValueError(f"{key} {safe_text(text, 60)!r} is no regex: {error}") from None


def _kinds(table: Mapping[str, Any]) -> frozenset[FrameKind] | None:
    if "kind" not in table:
        return None
    value = table["kind"]
    names = value if isinstance(value, list) else [value]
    if not names or not all(name in _KINDS for name in names if isinstance(name, str)):
        raise ValueError(
            "kind must be one or a list of managed, native, kernel, interpreter, unknown"
        )
    if not all(isinstance(name, str) for name in names):
        raise ValueError("kind must be text in quotes")
    return frozenset(_KINDS[name] for name in names)


def layer_names(rules: Iterable[Rule]) -> tuple[str, ...]:
    """Every layer in the order in which they are shown; ``other`` is the last."""
    layers = dict.fromkeys(rule.layer for rule in rules if rule.layer != TRANSPARENT)
    own = [name for name in layers if name not in BUILT_IN_LAYERS]
    return (*(name for name in BUILT_IN_LAYERS if name in layers), *own, OTHER)


@dataclass(slots=True)
class LayerWeights:
    """A fold in layers; weights in the unit of the fold. ``total`` is the sum of ``layers``."""

    layers: dict[str, int] = field(default_factory=dict)
    total: int = 0

    def share(self, layer: str) -> float:
        return self.layers.get(layer, 0) / self.total if self.total else 0.0


class Layers:
    """Finds the layer of each stack of a table, and remembers it."""

    def __init__(self, table: StackTable, rules: Sequence[Rule]) -> None:
        self.table = table
        self.rules = tuple(rules)
        self.names = layer_names(rules)
        self._by_kind = {
            kind: [r for r in self.rules if r.kinds is None or kind in r.kinds]
            for kind in FrameKind
        }
        self._generation = table.generation
        self._rules_by_id: dict[int, tuple[Rule, ...]] = {}
        self._rules_by_frame: dict[Frame, tuple[Rule, ...]] = {}
        """Kept when the table compacts: frames need not be matched again."""
        self._rule_of_stack: dict[tuple[int, bool], Rule] = {}
        self._known_under: dict[tuple[Pattern, int], bool] = {}

    def rule(self, stack: int, waiting: bool = False) -> Rule:
        """The rule that decides, one of the layer ``other`` where none does.

        ``waiting``: the stack of a wait. KeyError where the stack was forgotten.
        """
        if self._generation != self.table.generation:
            self._forget_ids()
        rule = self._rule_of_stack.get((stack, waiting))
        if rule is None:
            rule = self._classify(self.table.frames(stack), waiting)
            self._rule_of_stack[stack, waiting] = rule
        return rule

    def layer(self, stack: int, waiting: bool = False) -> str:
        return self.rule(stack, waiting).layer

    def split(self, counts: Mapping[int, int], waiting: bool = False) -> LayerWeights:
        split = LayerWeights()
        for stack, weight in counts.items():
            layer = self.layer(stack, waiting)
            split.layers[layer] = split.layers.get(layer, 0) + weight
            split.total += weight
        return split

    def _forget_ids(self) -> None:
        """Drop the answers for old ids, which the table never uses again."""
        self._generation = self.table.generation
        self._rule_of_stack.clear()
        self._rules_by_id.clear()
        self._known_under.clear()

    def _classify(self, frames: Sequence[int], waiting: bool) -> Rule:
        candidates_of = self._rules_by_id
        for depth in range(len(frames) - 1, -1, -1):
            candidates = candidates_of.get(frames[depth])
            if candidates is None:
                candidates = candidates_of[frames[depth]] = self._rules_of(frames[depth])
            for rule in candidates:
                if waiting and rule.layer == SCHEDULER:
                    continue
                if rule.under is not None and not self._is_under(rule.under, frames, depth):
                    continue
                if rule.layer == TRANSPARENT:
                    break
                return rule
        return _OTHER_RULE

    def _rules_of(self, frame_id: int) -> tuple[Rule, ...]:
        """The rules that match, up to the first that does so always."""
        frame = self.table.display_frame(self.table.frame(frame_id))
        rules = self._rules_by_frame.get(frame)
        if rules is not None:
            return rules
        matching = []
        for rule in self._by_kind[frame.kind]:
            if rule.matches(frame):
                matching.append(rule)
                if rule.under is None and rule.layer != SCHEDULER:
                    break
        if len(self._rules_by_frame) >= 100_000:
            self._rules_by_frame.clear()
        self._rules_by_frame[frame] = tuple(matching)
        return self._rules_by_frame[frame]

    def _is_under(self, pattern: Pattern, frames: Sequence[int], depth: int) -> bool:
        verdicts = self._known_under
        for frame in reversed(frames[:depth]):
            verdict = verdicts.get((pattern, frame))
            if verdict is None:
                verdict = pattern.search(self.table.frame(frame).symbol) is not None
                verdicts[pattern, frame] = verdict
            if verdict:
                return True
        return False
