"""Derives the names of modules and libraries from the paths of their source files."""

from __future__ import annotations

import re

from kvtop.model.profile.code_origin import is_package_code
from kvtop.model.profile.frames import Frame, short_file_name
from kvtop.model.profile.labels import strip_arguments
from kvtop.model.profile.languages.go import GO
from kvtop.model.profile.packages import installed_package
from kvtop.model.profile.source_paths import library_of

_PYTHON_ROOT = re.compile(r".*/(?:(?:site|dist)-packages|python3[\d.]*)/")
_FROZEN_MODULE = re.compile(r"<frozen (.+)>")
_GO_PACKAGE = re.compile(r"([^()\[]*/)?[^.]*")
_GO_PLUMBING = re.compile(r"(.*/)?internal(/.*)?|runtime(/.*)?|syscall|io|bufio|sync|reflect")
"""Matches low-level Go packages that any library may call on the way to another library or the
kernel."""


def go_package(frame: Frame) -> str:
    """Return a Go function's import path, or "" for a function of another language."""
    path = _GO_PACKAGE.match(frame.symbol) if frame.language == GO.name else None
    return path[0] if path else ""


def compiled_library(frame: Frame) -> str:
    """Return the Go package, or the C++ or Rust library, that a library frame belongs to.

    Return "" if there is none, or if it is a low-level Go package such as ``runtime``.
    """
    if package := go_package(frame):
        return "" if _GO_PLUMBING.fullmatch(package) else package
    return library_of(frame.file) if not frame.language and is_package_code(frame) else ""


def display_name(frame: Frame) -> str:
    """Return the name under which a function is shown.

    The top level of a Python module is named after the module: ``flask.app`` if the module is
    installed, and otherwise by its file, ``report.py``.
    """
    if frame.symbol != "<module>" or frame.file in ("", "<string>", "<stdin>"):
        return frame.symbol
    if frozen := _FROZEN_MODULE.fullmatch(frame.file):
        return frozen[1]
    is_installed = frame.file.endswith(".py") and _PYTHON_ROOT.match(frame.file)
    return module_name(frame) if is_installed else short_file_name(frame.file)


def module_name(frame: Frame) -> str:
    """Return a module's import name, given the frame of its top-level code.

    The module search path is unknown, so an application's own module is named by its file alone,
    without its package.
    """
    if not frame.file:
        return strip_arguments(frame.symbol).removesuffix(".<module>")
    if not frame.file.endswith(".py"):
        return installed_package(frame) or frame.file.rpartition("/")[2]
    path = frame.file.removesuffix(".py").removesuffix("/__init__")
    root = _PYTHON_ROOT.match(path)
    return path[root.end() :].replace("/", ".") if root else path.rpartition("/")[2]
