"""Checks whether perf can sample or count the events that the user has chosen.

The check runs perf itself, because only perf knows its event grammar (groups, raw codes,
modifiers).
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from difflib import get_close_matches
from functools import partial
from itertools import pairwise

from kvtop.collectors.perf.errors import (
    TOPDOWN_GROUP,
    count_once,
    explain,
    lacks_libtraceevent,
    perf_missing,
    unknown_event,
)
from kvtop.linux.subprocesses import output_of
from kvtop.model.events.perf_names import EVENT_MODIFIERS
from kvtop.util.sanitize import safe_text

EVENTS = (
    *("task-clock", "context-switches", "cpu-migrations", "page-faults"),
    *("cycles", "instructions", "cache-references", "cache-misses", "branches", "branch-misses"),
)
"""The events that are counted by default on every machine."""
NO_LBR = (
    "--call-graph lbr needs the branch records of an Intel processor, which this machine does not "
    "have: use --call-graph fp or dwarf."
)
_EVENT_CATEGORIES = ("hw", "sw", "cache", "tracepoint", "pmu")
_TIMEOUT = 20.0
_GROUP = re.compile(r"\{(.*)\}(:\w+)?")


def default_events(has_topdown: bool) -> tuple[str, ...]:
    """Return `EVENTS`, and the top-down group if perf can count it."""
    return (*EVENTS, TOPDOWN_GROUP) if has_topdown else EVENTS


def split_events(spec: str) -> list[str]:
    """Split a perf event list at its top-level commas, keeping groups such as ``{b,c}`` whole."""
    commas, depth, in_terms = [-1], 0, False
    for index, character in enumerate(spec):
        if character == "/":
            in_terms = not in_terms
        elif character in "{}":
            depth += 1 if character == "{" else -1
        elif character == "," and not depth and not in_terms:
            commas.append(index)
    commas.append(len(spec))
    return [part for a, b in pairwise(commas) if (part := spec[a + 1 : b].strip())]


def single_events(spec: str) -> list[str]:
    """Return the individual events in a perf event list, with groups like ``{b,c}`` expanded."""
    events = []
    for part in split_events(spec):
        group = _GROUP.fullmatch(with_restricted_members(part))
        events += split_events(group[1]) if group else [part]
    return events


def with_restricted_members(event: str) -> str:
    """Repeat a group's restriction on its members: ``{a,b}:u`` becomes ``{a:u,b:u}:u``.

    Otherwise perf prints the members' names without the restriction. Other events are unchanged.
    """
    group = _GROUP.fullmatch(event)
    if not group or not (letters := "".join(re.findall("[ukhGI]", group[2] or ""))):
        return event
    members = []
    for member in split_events(group[1]):
        own = EVENT_MODIFIERS.search(member) or re.search(r"/([a-zA-Z]*)$", member)
        missing = "".join(letter for letter in letters if not own or letter not in own[1])
        members.append(f"{member}{missing}" if own else f"{member}:{missing}")
    return f"{{{','.join(members)}}}{group[2]}"


async def check_sampling(event: str | None, options: tuple[str, ...] = ()) -> str:
    """Return an error message if perf cannot sample this event, or "" if it can.

    ``options`` are further ``perf record`` options, such as ``--call-graph lbr`` or ``-c 1000``.
    """
    return await _first_problem(event, partial(_check, options=options))


async def check_counting(event: str) -> str:
    """Return an error message if perf stat rejects the event, or else "".

    An event that this machine does not support is not an error.
    """

    async def check(event: str | None) -> str:
        error, _ = await count_once(event or "", _TIMEOUT)
        return _explain(event or "", error) if error else ""

    return await _first_problem(event, check)


async def _first_problem(event: str | None, check: Callable[[str | None], Awaitable[str]]) -> str:
    try:
        problem = await check(event)
        parts = split_events(event) if event is not None else []
        if problem and len(parts) > 1:
            for part in parts:
                part_problem = await check(part)
                if part_problem:
                    return await _with_suggestions(part, part_problem)
        return await _with_suggestions(event or "", problem) if problem else ""
    except FileNotFoundError:
        return perf_missing()
    except (OSError, TimeoutError) as error:
        return f"Cannot check the event {event} with perf: {safe_text(str(error), 120)}."


async def _check(event: str | None, options: tuple[str, ...]) -> str:
    event_options = [] if event is None else ["-e", event]
    command = ["perf", "record", *event_options, *options, "-o", "/dev/null", "--", "true"]
    record = output_of(command, within=_TIMEOUT)
    if event is None:
        code, _, error = await record
        if code and "branch stack" in error:
            return NO_LBR
        return explain(error).message if code else ""
    # Also run perf stat: without a cycles counter, perf record silently falls back to cpu-clock.
    counting = count_once(event, _TIMEOUT)
    (code, _, error), (stat_error, unsupported) = await asyncio.gather(record, counting)
    if stat_error:
        return _explain(event, stat_error)
    if unsupported:
        names = ", ".join(safe_text(name, 60) for name in unsupported)
        return (
            f"{names}: not supported by this machine, which does not expose that hardware "
            "counter (common in a virtual machine): choose a software event such as cpu-clock."
        )
    return _explain(event, error) if code else ""


def _explain(event: str, error: str) -> str:
    shown = safe_text(event, 80)
    if not event:
        return "An event name is empty: see perf list."
    if "branch stack" in error:
        return NO_LBR
    if "system wide" in error:
        return f"{shown} can only be counted system-wide: choose another event from perf list."
    if _is_unknown_event(error) and not lacks_libtraceevent(error):
        return unknown_event(event)
    if re.search(r"is not supported|sample_period|Invalid argument|sampling", error):
        return f"{shown} cannot be sampled on this machine: choose another event from perf list."
    return explain(error).message


def _is_unknown_event(error: str) -> bool:
    if re.search(r"unknown tracepoint|parser error|Cannot find PMU|unknown term", error):
        return True
    return "Run 'perf list' for a list" in error and "No permissions" not in error


async def _with_suggestions(event: str, problem: str) -> str:
    if not problem.startswith("perf does not know"):
        return problem
    _, listed, _ = await output_of(["perf", "list", *_EVENT_CATEGORIES], within=_TIMEOUT)
    # Aliases are listed as "cpu-cycles OR cycles".
    names = [name for pair in re.findall(r"^  (\S+)(?: OR (\S+))?", listed, re.M) for name in pair]
    suggestions = " or ".join(get_close_matches(event, names, n=3, cutoff=0.7))
    if not suggestions:
        return problem
    return f"perf does not know the event {safe_text(event, 80)}: did you mean {suggestions}?"
