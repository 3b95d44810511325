"""The Jinja2 environment for the files in ``templates/``.

Names in a profile are untrusted. Every value that a template prints is therefore made printable,
truncated and HTML-escaped, unless it is `Markup`.
"""

from __future__ import annotations

from functools import cache
from importlib.resources import files

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from kvtop.util.sanitize import safe_text

_MAX_TEXT_LENGTH = 600


def render(template: str, **context: object) -> Markup:
    """Render a template. The result can be embedded in another without being escaped again."""
    return Markup(_environment().get_template(template).render(context))


def static_file(name: str) -> Markup:
    """Return one of our own style sheets or scripts, for inlining."""
    return Markup(files("kvtop.report").joinpath("templates", name).read_text("utf-8"))


def _printable(value: object, max_length: int = _MAX_TEXT_LENGTH) -> Markup:
    if isinstance(value, Markup):
        return value
    return escape(safe_text(str(value), max_length))


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("kvtop.report"),
        autoescape=True,
        finalize=_printable,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["printable"] = _printable
    return environment
