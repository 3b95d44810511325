"""Names the installed package that a function belongs to."""

from __future__ import annotations

import re
from collections.abc import Set
from functools import lru_cache

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages import language_of
from kvtop.model.profile.languages.python import PYTHON
from kvtop.model.profile.source_paths import library_of

_VENDORED = re.compile(r"-packages/.*/_?vendor(ed)?/")
"""Matches the path of a library that a Python package has copied into itself."""


class Package(Struct, frozen=True):
    """An installed package. Different languages have packages of the same name."""

    language: str
    name: str


@lru_cache(maxsize=16384)
def installed_package(frame: Frame) -> str:
    """Return the name of the package that a frame's file belongs to, or "" if there is none."""
    if not frame.language:
        return library_of(frame.file)
    language = language_of(frame)
    match = re.match(language.package_name, frame.file)
    return match[1] if match and frame in language.packages else ""


@lru_cache(maxsize=16384)
def package_of(frame: Frame) -> Package | None:
    """Return the package of a function that is not written in C, C++ or Rust, if it has one.

    Python code that mypyc or Cython has compiled has no path, so its binary counts as a package.
    """
    if frame.language == PYTHON.name and frame.is_compiled:
        return Package(frame.language, frame.object)
    name = installed_package(frame) if frame.language and not _VENDORED.search(frame.file) else ""
    return Package(frame.language, name) if name else None


def marked(frame: Frame, application: Set[Package]) -> Frame:
    """Return the frame with `Frame.is_launched` set if it is in one of the packages.

    A package that is named after one of them is a part or a plug-in of it, and counts too:
    ``@eslint/js``, ``eslint-plugin-import``, ``pydata_sphinx_theme``, ``sphinxcontrib``.
    """
    package = package_of(frame) if application else None
    is_launched = package is not None and not application.isdisjoint(_namesakes(package))
    return frame if frame.is_launched == is_launched else replace(frame, is_launched=is_launched)


@lru_cache(maxsize=1024)
def _namesakes(package: Package) -> frozenset[Package]:
    """Return a package, and the packages that it could be named after."""
    words = re.split("[-_@/]|contrib", package.name)
    return frozenset(Package(package.language, name) for name in (package.name, *words))
