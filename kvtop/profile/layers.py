"""Assigns each stack to a layer, such as network, log I/O or consensus, using rules on frames.

A stack is walked from the leaf to the root, and the first frame that matches a rule decides. If
several rules match that frame, the first one in the file wins. A rule with ``under`` applies only
if a caller of the frame matches that pattern. A rule of the layer ``transparent`` makes the walk
continue with the caller. If no frame decides, the layer is ``other``, so every sample is in exactly
one layer.

Off-CPU stacks are classified in the same way, except that rules of the layer ``scheduler`` are
skipped: every wait ends in the kernel's scheduler, and the question is what called it.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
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
    "network",
    "log I/O",
    "consensus",
    "state machine",
    "serialisation",
    "interpreter",
    "memory",
    SCHEDULER,
    "lock",
    IDLE,
)

_CONDITION_KEYS = {"symbol", "object", "file", "kind"}
_RULE_KEYS = _CONDITION_KEYS | {"layer", "name", "under"}
_CODE_KINDS = [kind for kind in FrameKind if kind is not FrameKind.GROUP]
_RULE_HEADER = re.compile(r"^\s*\[\[\s*rule\s*\]\]")
_MAX_CACHED_FRAMES = 100_000

_Compile = Callable[[str], Pattern]


class RuleError(ValueError):
    """A rules file is invalid. The message names the rule and its line."""


@dataclass(frozen=True, slots=True)
class Rule:
    """Assigns frames to a layer. Every condition that is not None must hold.

    The patterns are searched in the frame's display names.
    """

    layer: str
    name: str = ""
    """The kind of work within the layer."""
    symbol: Pattern | None = None
    object: Pattern | None = None
    file: Pattern | None = None
    kinds: frozenset[FrameKind] | None = None
    under: Pattern | None = None
    """Must match the symbol of one of the frame's callers."""

    def matches(self, frame: Frame) -> bool:
        """Return whether a frame meets all conditions except ``under``."""
        return (
            (self.kinds is None or frame.kind in self.kinds)
            and (self.symbol is None or self.symbol.search(frame.symbol) is not None)
            and (self.object is None or self.object.search(frame.object) is not None)
            and (self.file is None or self.file.search(frame.file) is not None)
        )


_FALLBACK_RULE = Rule(OTHER)


def parse_rules(text: str, compile: _Compile = re.compile) -> tuple[Rule, ...]:
    """Parse the ``[[rule]]`` tables of a TOML file. Raises RuleError.

    For a user's file, pass ``compile=UserPattern``, which cannot backtrack.
    """
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise RuleError(f"not valid TOML: {error}") from None
    for key in document:
        if key != "rule":
            raise RuleError(f"unknown key {safe_text(key, 40)!r}; only [[rule]] is allowed")
    tables = document.get("rule", [])
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise RuleError("each rule must be a [[rule]] table")
    header_lines = [
        number for number, line in enumerate(text.splitlines(), 1) if _RULE_HEADER.match(line)
    ]
    rules = []
    for index, table in enumerate(tables):
        try:
            rules.append(_parse_rule(table, compile))
        except ValueError as error:
            location = f"rule {index + 1}"
            if len(header_lines) == len(tables):
                location += f" (line {header_lines[index]})"
            raise RuleError(f"{location}: {error}") from None
    return tuple(rules)


def _parse_rule(table: Mapping[str, Any], compile: _Compile) -> Rule:
    for key in table:
        if key not in _RULE_KEYS:
            choices = ", ".join(sorted(_RULE_KEYS))
            raise ValueError(f"unknown key {safe_text(key, 40)!r}; choose from {choices}")
    layer = _parse_string(table, "layer")
    if not layer or layer == OTHER:
        raise ValueError(f"needs a layer, which cannot be {OTHER!r}")
    if _CONDITION_KEYS.isdisjoint(table):
        raise ValueError("needs a symbol, an object, a file or a kind")
    return Rule(
        safe_text(layer, 24),
        safe_text(_parse_string(table, "name"), 60),
        symbol=_parse_pattern(table, "symbol", compile),
        object=_parse_pattern(table, "object", compile),
        file=_parse_pattern(table, "file", compile),
        kinds=_parse_kinds(table),
        under=_parse_pattern(table, "under", compile),
    )


def _parse_string(table: Mapping[str, Any], key: str) -> str:
    value = table.get(key, "")
    if not isinstance(value, str):
        raise ValueError(f"{key} must be a string")
    return value


def _parse_pattern(table: Mapping[str, Any], key: str, compile: _Compile) -> Pattern | None:
    if key not in table:
        return None
    pattern = _parse_string(table, key)
    try:
        return compile(pattern)
    except (re.error, PatternError) as error:
        shown = safe_text(pattern, 60)
        raise ValueError(f"{key} {shown!r} is not a valid regex: {error}") from None


def _parse_kinds(table: Mapping[str, Any]) -> frozenset[FrameKind] | None:
    if "kind" not in table:
        return None
    names = table["kind"] if isinstance(table["kind"], list) else [table["kind"]]
    if not all(isinstance(name, str) for name in names):
        raise ValueError("kind must be a string or a list of strings")
    if not names or not all(FRAME_KINDS_BY_NAME.get(name) in _CODE_KINDS for name in names):
        choices = ", ".join(kind.name.lower() for kind in _CODE_KINDS)
        raise ValueError(f"kind must be one or more of {choices}")
    return frozenset(FRAME_KINDS_BY_NAME[name] for name in names)


def layer_names(rules: Iterable[Rule]) -> tuple[str, ...]:
    """Return the rules' layers in display order: built-in ones, the user's, then ``other``."""
    layers = dict.fromkeys(rule.layer for rule in rules if rule.layer != TRANSPARENT)
    built_in = [name for name in BUILT_IN_LAYERS if name in layers]
    custom = [name for name in layers if name not in BUILT_IN_LAYERS]
    return (*built_in, *custom, OTHER)


@dataclass(slots=True)
class LayerWeights:
    """The weight of each layer and their sum, in the unit of the stack counts."""

    layers: dict[str, int] = field(default_factory=dict)
    total: int = 0

    def share(self, layer: str) -> float:
        """Return a layer's share (0..1) of the total."""
        return self.layers.get(layer, 0) / self.total if self.total else 0.0


class Layers:
    """Classifies the stacks of one table, and caches the results."""

    def __init__(self, table: StackTable, rules: Sequence[Rule]) -> None:
        self.table = table
        self.rules = tuple(rules)
        self.names = layer_names(rules)
        self._rules_by_kind = {
            kind: [rule for rule in self.rules if rule.kinds is None or kind in rule.kinds]
            for kind in FrameKind
        }
        # This cache survives a compaction of the table, so a frame is matched only once.
        self._candidates_by_frame: dict[Frame, tuple[Rule, ...]] = {}
        # These caches are keyed by IDs, which are valid for one generation of the table.
        self._generation = table.generation
        self._candidates_by_frame_id: dict[int, tuple[Rule, ...]] = {}
        self._rule_by_stack: dict[tuple[int, bool], Rule] = {}
        self._under_matches: dict[tuple[Pattern, int], bool] = {}

    def rule(self, stack: int, waiting: bool = False) -> Rule:
        """Return the rule that decides a stack's layer, or a rule of the layer ``other``.

        Pass ``waiting`` for an off-CPU stack. Raises KeyError if the table has dropped the stack.
        """
        if self._generation != self.table.generation:
            self._clear_id_caches()
        rule = self._rule_by_stack.get((stack, waiting))
        if rule is None:
            rule = self._classify(self.table.frames(stack), waiting)
            self._rule_by_stack[stack, waiting] = rule
        return rule

    def layer(self, stack: int, waiting: bool = False) -> str:
        """Return the name of a stack's layer."""
        return self.rule(stack, waiting).layer

    def split(self, counts: Mapping[int, int], waiting: bool = False) -> LayerWeights:
        """Sum stack counts by layer."""
        weights = LayerWeights()
        for stack, weight in counts.items():
            layer = self.layer(stack, waiting)
            weights.layers[layer] = weights.layers.get(layer, 0) + weight
            weights.total += weight
        return weights

    def _clear_id_caches(self) -> None:
        self._generation = self.table.generation
        self._rule_by_stack.clear()
        self._candidates_by_frame_id.clear()
        self._under_matches.clear()

    def _classify(self, frames: Sequence[int], waiting: bool) -> Rule:
        cache = self._candidates_by_frame_id
        for depth in reversed(range(len(frames))):
            candidates = cache.get(frames[depth])
            if candidates is None:
                candidates = cache[frames[depth]] = self._candidate_rules(frames[depth])
            for rule in candidates:
                if waiting and rule.layer == SCHEDULER:
                    continue
                if rule.under is not None and not self._any_matches(rule.under, frames[:depth]):
                    continue
                if rule.layer == TRANSPARENT:
                    break
                return rule
        return _FALLBACK_RULE

    def _candidate_rules(self, frame_id: int) -> tuple[Rule, ...]:
        """Return the rules that match a frame, up to the first that applies on every stack."""
        frame = self.table.display_frame(self.table.frame(frame_id))
        cached = self._candidates_by_frame.get(frame)
        if cached is not None:
            return cached
        candidates = []
        for rule in self._rules_by_kind[frame.kind]:
            if rule.matches(frame):
                candidates.append(rule)
                if rule.under is None and rule.layer != SCHEDULER:
                    break
        if len(self._candidates_by_frame) >= _MAX_CACHED_FRAMES:
            self._candidates_by_frame.clear()
        self._candidates_by_frame[frame] = tuple(candidates)
        return self._candidates_by_frame[frame]

    def _any_matches(self, pattern: Pattern, callers: Sequence[int]) -> bool:
        for caller in reversed(callers):
            matches = self._under_matches.get((pattern, caller))
            if matches is None:
                matches = pattern.search(self.table.frame(caller).symbol) is not None
                self._under_matches[pattern, caller] = matches
            if matches:
                return True
        return False
