"""Turns the recorded stack of a crash into the frames that profiles use."""

from __future__ import annotations

from kvtop.model.events import CrashStack
from kvtop.model.profile.frames import Frame, FrameKind


def frames_of(stack: CrashStack) -> list[Frame]:
    """Return the frames of a crash, outermost first."""
    return [
        Frame(
            frame.symbol,
            frame.object,
            FrameKind.NATIVE if frame.has_symbol else FrameKind.UNKNOWN,
            frame.file,
            frame.line,
        )
        for frame in stack.frames
    ]
