"""What kvtop knows about the functions of each language, as data.

To add a language, describe it in a module of this package and list it in `LANGUAGES`. Analysis and
diagnosis look up a frame's `Language` instead of hard-coding languages.
"""

from __future__ import annotations

import re
from functools import lru_cache

from kvtop.model.profile.languages.go import GO
from kvtop.model.profile.languages.java import JAVA
from kvtop.model.profile.languages.javascript import JAVASCRIPT
from kvtop.model.profile.languages.language import Advice, FrameName, Language, Waits
from kvtop.model.profile.languages.php import PHP
from kvtop.model.profile.languages.python import PYTHON
from kvtop.model.profile.languages.ruby import RUBY

LANGUAGES = {language.name: language for language in (PYTHON, PHP, RUBY, JAVASCRIPT, JAVA, GO)}
"""All languages, by name. If several match a file or symbol, the first wins."""
NO_LANGUAGE = Language(
    name="",
    title="native code",
    waits=Waits(results=r"(^|>)std::(__\w+::)?(\w*future\w*|__atomic_futex_unsigned\w*)[:<]"),
    advice=Advice(finding_leaks="run it under heaptrack, which shows what is never freed"),
)
"""The fallback for C, C++, Rust, the kernel, and the runtimes' own native code."""


def language_of(frame: FrameName) -> Language:
    """Return the language of a frame."""
    return LANGUAGES.get(frame.language, NO_LANGUAGE)


@lru_cache(maxsize=4096)
def language_of_file(file: str) -> Language:
    """Return the language of a source file, judging by its name."""
    matches = (
        language for language in LANGUAGES.values() if re.search(language.source_files, file)
    )
    return next(matches, NO_LANGUAGE)


def language_of_symbol(symbol: str, object_name: str) -> Language:
    """Guess a function's language from its symbol, for use when it has no source file."""
    matches = (
        language
        for language in LANGUAGES.values()
        if language.symbols.match(symbol, "", object_name)
    )
    return next(matches, NO_LANGUAGE)


@lru_cache(maxsize=4096)
def language_run_by(object_name: str) -> Language:
    """Return the language whose runtime an executable or a library belongs to."""
    matches = (
        language
        for language in LANGUAGES.values()
        if re.fullmatch(language.native.objects, object_name)
    )
    return next(matches, NO_LANGUAGE)
