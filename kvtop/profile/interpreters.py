"""The interpreters whose functions kvtop cannot name."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache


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
PERL = Interpreter("Perl", r"(lib)?perl[\d.]*(\.so[\d.]*)?", "Devel::NYTProf")
R = Interpreter("R", r"libR\.so", "Rprof")
INTERPRETERS = PHP, RUBY, PERL, R


@lru_cache(maxsize=1000)
def interpreters_in(file: str) -> frozenset[Interpreter]:
    """Return the interpreters that an executable or library of this name belongs to."""
    return frozenset(
        interpreter for interpreter in INTERPRETERS if re.fullmatch(interpreter.objects, file)
    )
