"""Checks whether perf can sample the events that the user has chosen.

perf is always asked itself: only it knows its event grammar (groups, raw codes, modifiers).
"""

from __future__ import annotations

import asyncio
import re
from itertools import pairwise

from kvtop.collectors.perf.errors import count_once, explain, perf_missing
from kvtop.linux.subprocesses import output_of
from kvtop.util.sanitize import safe_text

NO_LBR = (
    "--call-graph lbr needs the branch records of an Intel processor, which this machine does not "
    "have: use --call-graph fp or dwarf."
)
_KINDS = ("hw", "sw", "cache", "tracepoint", "pmu")
_TIMEOUT = 20.0


def split_events(spec: str) -> list[str]:
    """The events and groups of a list: ``a,{b,c}:S,cpu/event=1,umask=2/`` has three."""
    cuts, depth, in_terms = [-1], 0, False
    for index, character in enumerate(spec):
        if character == "/":
            in_terms = not in_terms
        elif character in "{}":
            depth += 1 if character == "{" else -1
        elif character == "," and not depth and not in_terms:
            cuts.append(index)
    cuts.append(len(spec))
    return [part for a, b in pairwise(cuts) if (part := spec[a + 1 : b].strip())]


async def check_sampling(event: str | None, options: tuple[str, ...] = ()) -> str:
    """Why perf cannot sample this event: one sentence with the remedy, '' if it can.

    ``options`` are further ones of perf record (``--call-graph lbr``, ``-c 1000``).
    """
    try:
        problem = await _check(event, options)
        parts = split_events(event) if event is not None else []
        if problem and len(parts) > 1:
            for part in parts:
                alone = await _check(part, options)
                if alone:
                    return await _with_hint(part, alone)
        return await _with_hint(event or "", problem) if problem else ""
    except FileNotFoundError:
        return perf_missing()
    except (OSError, TimeoutError) as error:
        return f"perf does not answer about {event}: {safe_text(str(error), 120)}."


async def _check(event: str | None, options: tuple[str, ...]) -> str:
    chosen = [] if event is None else ["-e", event]
    command = ["perf", "record", *chosen, *options, "-o", "/dev/null", "--", "true"]
    record = output_of(command, within=_TIMEOUT)
    if event is None:
        code, _, error = await record
        if code and "branch stack" in error:
            return NO_LBR
        return explain(error) if code else ""
    # perf record -e cycles silently samples cpu-clock where there are no cycles.
    counting = count_once(event, _TIMEOUT)
    (code, _, error), (refused, lacking) = await asyncio.gather(record, counting)
    if refused:
        return _explain(event, refused)
    if lacking:
        names = ", ".join(dict.fromkeys(safe_text(name, 60) for name in lacking))
        return (
            f"{names}: not supported by this machine, whose processor lets nobody read that "
            "counter (usual in a virtual machine): choose a software event such as cpu-clock."
        )
    return _explain(event, error) if code else ""


def _explain(event: str, error: str) -> str:
    shown = safe_text(event, 80)
    if not event:
        return "An event has no name: see perf list for those of this machine."
    if "branch stack" in error:
        return NO_LBR
    if "system wide" in error:
        return f"{shown} counts whole CPUs, never one process: choose another event of perf list."
    if re.search(r"unknown tracepoint|parser error|Cannot find PMU|unknown term", error) or (
        "Run 'perf list' for a list" in error and "No permissions" not in error
    ):
        return f"perf does not know the event {shown}: see perf list for those of this machine."
    if re.search(r"is not supported|sample_period|Invalid argument|sampling", error):
        return f"{shown} cannot be sampled on this machine: choose another event of perf list."
    return explain(error)


async def _with_hint(event: str, problem: str) -> str:
    if not problem.startswith("perf does not know"):
        return problem
    _, listed, _ = await output_of(["perf", "list", *_KINDS], within=_TIMEOUT)
    # "cpu-cycles OR cycles"
    names = [name for pair in re.findall(r"^  (\S+)(?: OR (\S+))?", listed, re.M) for name in pair]
    from difflib import get_close_matches

    near = get_close_matches(event, names, 3, 0.7)
    if not near:
        return problem
    shown = safe_text(event, 80)
    return f"perf does not know the event {shown}: is it {' or '.join(near)}? See perf list."
