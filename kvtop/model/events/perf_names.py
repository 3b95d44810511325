"""Gives a perf event one canonical name, however perf or the user spells it.

A processor with several kinds of core has a performance monitoring unit (PMU) for each kind, and
perf opens an event on all of them. Depending on its version, perf then prints ``cycles:u`` as
``cpu_core/cycles:u/``, ``cpu_atom/cycles/u`` or ``armv8_cortex_a76/cycles/:u``.

kvtop keeps the samples and counts of all three under ``cycles:u``. Aliases and the terms that only
control sampling are removed too: ``cpu-cycles/period=1000/P`` becomes ``cycles``.
"""

from __future__ import annotations

import re

from msgspec import Struct

EVENT_MODIFIERS = re.compile(r":([ukhHGIpPSDWeb]+)$")
"""Matches the modifiers after an event name, such as ``:u`` in ``cycles:u`` (perf-list(1))."""
KERNEL_EVENTS = frozenset(("context-switches", "cpu-migrations"))
"""The events that happen only in the kernel. A count that is restricted to user space is 0."""
SOFTWARE_EVENTS = KERNEL_EVENTS | {"task-clock", "cpu-clock", "page-faults"}
"""The events that need no hardware counter, and that /proc has too."""

_CLOCKS = "task-clock", "cpu-clock"
_OTHER_RESTRICTIONS = "hGI"
"""The modifiers that count only in the hypervisor, only in guests, or only while not idle."""
_WITH_TERMS = re.compile(r"([\w.-]+)/([^/]+)/:?([a-zA-Z]*)")
"""Matches ``PMU/terms/modifiers`` and ``event/terms/modifiers``."""
_CORE_PMU = re.compile(r"cpu|cpu_(?:core|atom|lowpower)|armv\d_\w+|apple_\w+_pmu")
"""Matches the kernel's names for the PMUs of cores.

Other PMUs stay in an event's name, because the ``cycles`` of a cache or bus are a different event.
"""
_SAMPLING_TERMS = "period", "freq", "call-graph", "stack-size", "max-stack"
"""The perf event terms that only control sampling. Other terms, such as ``cmask``, change what is
counted."""
_ALIASES = {
    "cpu-cycles": "cycles",
    "branch-instructions": "branches",
    "cs": "context-switches",
    "faults": "page-faults",
    "migrations": "cpu-migrations",
    # ARM's own names for the generic events.
    "cpu_cycles": "cycles",
    "inst_retired": "instructions",
}


class PerfEvent(Struct, frozen=True):
    """The parts of a perf event's name."""

    base: str
    """The name without modifiers, such as ``cycles``."""
    scope: str
    """``:u`` if the event counts only in user space, ``:k`` if only in the kernel, or else ''."""
    core_pmu: str
    """The kind of core that the event counts on, such as ``cpu_atom``, or '' if none is named."""

    @property
    def name(self) -> str:
        """The name under which kvtop keeps and shows the event's samples."""
        return self.base + self.scope


class Ratio(Struct, frozen=True):
    """A metric that is one event's count divided by another's."""

    numerator: str
    denominator: str
    is_share: bool = True


_WHOLE_RATIOS = {
    "IPC": Ratio("instructions", "cycles", is_share=False),
    "cache-miss rate": Ratio("cache-misses", "cache-references"),
    "branch-miss rate": Ratio("branch-misses", "branches"),
    # Intel's top-down method, level 1: what became of the pipeline slots.
    "retiring": Ratio("topdown-retiring", "slots"),
    "bad speculation": Ratio("topdown-bad-spec", "slots"),
    "frontend bound": Ratio("topdown-fe-bound", "slots"),
    "backend bound": Ratio("topdown-be-bound", "slots"),
}
RATIOS = {
    name + scope: Ratio(ratio.numerator + scope, ratio.denominator + scope, ratio.is_share)
    for scope in ("", ":u", ":k")
    for name, ratio in _WHOLE_RATIOS.items()
}
"""The ratios by name, such as ``IPC``, or ``IPC:u`` for the counts in user space."""


def parse_event(spelling: str) -> PerfEvent:
    """Split a perf event's name into its base name, scope and core PMU.

    Names of the form ``cpu/event=0x3c/u``, and events of non-core PMUs, are not split.
    """
    base, modifiers, core_pmu = _split_event(spelling)
    levels = {"u", "k"}.intersection(modifiers)
    return PerfEvent(base, f":{levels.pop()}" if len(levels) == 1 else "", core_pmu)


def counter_name(spelling: str) -> str:
    """Return the name under which kvtop keeps and shows an event's counts.

    It has the modifiers that restrict the count, as in ``page-faults:u``. The clocks have none,
    because they count all CPU time in any case.
    """
    event = parse_event(spelling)
    if event.base in _CLOCKS:
        return event.base
    _, modifiers, _ = _split_event(spelling)
    others = "".join(letter for letter in _OTHER_RESTRICTIONS if letter in modifiers)
    return f"{event.base}{event.scope or ':'}{others}" if others else event.name


def _split_event(spelling: str) -> tuple[str, str, str]:
    """Return an event's canonical base name, its modifiers and its core PMU."""
    base, modifiers = _split_modifiers(spelling)
    core_pmu = ""
    if match := _WITH_TERMS.fullmatch(spelling):
        front, (inside, inner_modifiers) = match[1], _split_modifiers(match[2])
        terms = [term for term in inside.split(",") if term.split("=")[0] not in _SAMPLING_TERMS]
        if not terms:  # cycles/period=1000/
            base, modifiers = front, match[3]
        elif _CORE_PMU.fullmatch(front) and "=" not in terms[0]:
            base, modifiers, core_pmu = ",".join(terms), inner_modifiers + match[3], front
    return _ALIASES.get(base.lower(), base), modifiers, core_pmu


def event_name(spelling: str) -> str:
    """Return an event's canonical name, such as ``cycles`` for ``cpu_core/cycles/P``.

    Call this wherever an event enters kvtop.
    """
    return parse_event(spelling).name


def core_pmu_of(choice: str) -> str:
    """Return the core PMU in ``choice``, such as ``cpu_atom`` for ``cpu_atom/cycles/``, or ''."""
    pmu = choice.partition("/")[0]
    return pmu if _CORE_PMU.fullmatch(pmu) else ""


def _split_modifiers(text: str) -> tuple[str, str]:
    match = EVENT_MODIFIERS.search(text)
    return (text[: match.start()], match[1]) if match else (text, "")
