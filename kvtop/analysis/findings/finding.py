"""What is said of a program: a sentence with its proof."""

from __future__ import annotations

import re
from dataclasses import field

from kvtop.analysis.app_frames import ProgramFunction
from kvtop.analysis.requests.tail_latency import Explanation
from kvtop.analysis.wall_time.breakdown import Account
from kvtop.profile.frames import Frame
from kvtop.profile.labels import shorten, strip_arguments
from kvtop.profile.owners import MAX_NAME_LENGTH
from kvtop.util.immutable import immutable

FACT = "fact"
"""The kind of a sentence that accuses nobody."""


@immutable
class Finding:
    """``share`` orders findings: the part of the time that it costs (0..1), more if urgent.

    ``proof`` is the action of the key that shows the samples or figures behind it.
    """

    kind: str
    text: str
    share: float
    proof: str
    remedy: str
    function: ProgramFunction | None = None
    host: str = ""
    detail: str = ""
    """The evidence for ``text``, as a second line; may be empty."""

    @property
    def identity(self) -> tuple[str, Frame | None]:
        """What stays the same while its figures change."""
        return self.kind, self.function and self.function.frame


@immutable
class Findings:
    """``found`` are problems, what costs most first. ``fact`` says where the time goes, also of a
    healthy program. ``missing`` says what is needed before anything can be said, '' where there
    is enough."""

    found: tuple[Finding, ...] = ()
    missing: str = ""
    fact: Finding | None = field(default=None, compare=False)
    account: Account = field(default=Account(), compare=False)
    requests: Explanation = field(default=Explanation(), compare=False)
    seconds: float = field(default=0.0, compare=False)
    """For how long the program was watched."""
    failed: bool = False
    """Whether ``missing`` reports an internal error."""

    @property
    def neutral(self) -> str:
        return self.fact.text if self.fact is not None else ""


_NAMELESS = re.compile(r"<module>|(.*\.)?<lambda>|\(anonymous\)")


def named(function: ProgramFunction) -> str:
    """``build_csv (slow.py:11)``, or ``the code at slow.py:11`` outside of functions.

    ``dictNext (in keysCommand)`` where no source is known: the command says more to its user.
    """
    name = shorten(strip_arguments(function.symbol), MAX_NAME_LENGTH)
    if not function.file:
        within = shorten(strip_arguments(function.within), MAX_NAME_LENGTH)
        return f"{name} (in {within})" if within else name
    place = function.file.rpartition("/")[2] + (f":{function.line}" if function.line else "")
    return f"the code at {place}" if _NAMELESS.fullmatch(name) else f"{name} ({place})"


def percent(share: float) -> str:
    return f"{100 * min(1.0, share):.0f} %"
