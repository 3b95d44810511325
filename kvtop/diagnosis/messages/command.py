"""The words for where a command's run time went."""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.command.parts import (
    MIN_NOTABLE_SECONDS,
    Elsewhere,
    InChildren,
    InFunction,
    Remainder,
    RunAccount,
    RunPart,
)
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, first_that_fits
from kvtop.diagnosis.messages.phrases import STATE_NAMES, function_location, function_name
from kvtop.model.events import ThreadState
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text

MAX_COMMAND_LENGTH = 56
_MAX_PROGRAM_LENGTH = 20
_ACTIVITIES = {
    ThreadState.ON_CPU: "computing",
    ThreadState.SLEEP: "sleeping",
    ThreadState.IDLE: "waiting",
    ThreadState.STOPPED: "stopped",
    ThreadState.OUTPUT: "waiting to write",
}


def run_headline(account: RunAccount) -> str:
    """Return ``pytest took 3.2 s: 1.5 s sleeping in backoff (shop.py:3)``."""
    program = safe_text(account.program, _MAX_PROGRAM_LENGTH) or "The command"
    took = f"{program} took {duration_text(account.seconds)}"
    if account.main_part.state is None or account.main_part.seconds < MIN_NOTABLE_SECONDS:
        return took
    return part_headline(account.main_part, f"{took}: ")


def part_headline(part: RunPart, prefix: str = "") -> str:
    """Return ``1.5 s sleeping in backoff (shop.py:3)``, as fully as it fits behind a prefix."""
    start = f"{prefix}{duration_text(part.seconds)} "
    phrases = _phrases(part, MAX_HEADLINE_LENGTH - len(start))
    return safe_text(first_that_fits(*(start + phrase for phrase in phrases)))


def _phrases(part: RunPart, width: int) -> Iterator[str]:
    """Yield what happened in a part, from the most detailed form to the shortest."""
    match part:
        case InChildren():
            runs = f"in {len(part.spans):,} commands like " if len(part.spans) > 1 else "in "
            yield runs + _fitted_command(part.command, width - len(runs))
        case InFunction(function=function):
            bare_name = _bare_name(function)
            yield f"{_activity(part.state)} in {function_location(function)}"
            yield f"{_activity(part.state)} in {function_location(function, bare_name)}"
            if part.state is ThreadState.ON_CPU:
                yield f"in {function_location(function, bare_name)}"
            yield f"{_activity(part.state)} in {bare_name}"
            yield f"in {bare_name}"
        case Elsewhere(what=Remainder.IMPORTS):
            yield "in imports"
        case Elsewhere(what=Remainder.SMALL_FUNCTIONS, state=ThreadState() as state):
            yield f"{_activity(state)}, spread over many functions"
        case Elsewhere(what=Remainder.UNKNOWN_FUNCTION, state=ThreadState() as state):
            yield _activity(state)
        case Elsewhere():
            yield part.what


def _bare_name(function: AppFunction) -> str:
    """Return a function's name without its class and namespace."""
    name = function_name(function)
    return name if " " in name else name.replace("::", ".").rpartition(".")[2]


def _activity(state: ThreadState) -> str:
    return _ACTIVITIES.get(state) or f"waiting for {STATE_NAMES[state]}"


def part_name(part: RunPart) -> str:
    """Return the function or the command of a part, for a row of a list."""
    match part:
        case InFunction():
            caller = f", from {_bare_name(part.caller)}" if part.caller else ""
            return safe_text(function_location(part.function) + caller)
        case InChildren():
            others = f", and {len(part.spans) - 1:,} more like it" if len(part.spans) > 1 else ""
            return safe_text(
                _fitted_command(part.command, MAX_COMMAND_LENGTH - len(others)) + others
            )
        case Elsewhere():
            return part.what.value


def _fitted_command(command: str, width: int) -> str:
    """Shorten a command line. Its options go first, and its last operands stay."""
    if len(command) <= width:
        return command
    program, *arguments = command.split() or [""]
    operands = [word.rpartition("/")[2] for word in arguments if not word.startswith("-")]
    while len(operands) > 1 and len(" ".join([program, "…", *operands])) > width:
        del operands[0]
    return safe_text(" ".join([program, "…", *operands]), max(width, 1))
