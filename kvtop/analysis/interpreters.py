"""Recognizes the interpreters whose functions kvtop cannot name: PHP and Ruby."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import CpuSamples

MIN_INTERPRETER_SHARE = 0.3
"""Stacks that are truncated in a library never reach the interpreter, so a minority is enough."""


@dataclass(frozen=True)
class Interpreter:
    """An interpreter whose functions kvtop cannot name. Debug symbols would name only its own."""

    language: str
    objects: str
    """A regex for the names of its executables and libraries."""
    profiler: str
    """A tool that can name the functions."""


PHP = Interpreter("PHP", r"(lib)?php(-fpm|-cgi)?[\d.]*(\.so[\d.]*)?", "phpspy or Excimer")
RUBY = Interpreter("Ruby", r"(lib)?ruby[\d.-]*(\.so[\d.]*)?", "rbspy")
_INTERPRETERS = PHP, RUBY


def find_interpreter(profile: CpuSamples) -> Interpreter | None:
    """Return the interpreter that is on many of the stacks, if there is one."""
    stacks = profile.count_by_tags(_interpreters_of)
    for interpreter in _INTERPRETERS:
        samples = sum(count for stack, count in stacks.items() if interpreter in stack.tags)
        if samples > MIN_INTERPRETER_SHARE * stacks.total():
            return interpreter
    return None


def _interpreters_of(frame: Frame) -> frozenset[Interpreter]:
    return interpreters_in(frame.object)


@lru_cache(maxsize=1000)
def interpreters_in(file: str) -> frozenset[Interpreter]:
    """Return the interpreters that an executable or library of this name belongs to."""
    return frozenset(
        interpreter for interpreter in _INTERPRETERS if re.fullmatch(interpreter.objects, file)
    )
