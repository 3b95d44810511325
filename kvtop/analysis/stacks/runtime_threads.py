"""Recognizes a runtime's own threads, such as its compilers, which run no code of its language."""

from __future__ import annotations

import re
from functools import lru_cache

from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.languages import LANGUAGES

OWN_THREADS = {
    Frame(threads.label, "", FrameKind.UNKNOWN, language=language.name): threads
    for language in LANGUAGES.values()
    for threads in language.native.own_threads
}
"""By the frame that stands for them."""


@lru_cache(maxsize=4096)
def own_thread_frames(thread_name: str) -> tuple[Frame, ...]:
    """Return the frame that stands for a thread of this name, in each runtime that has one."""
    return tuple(frame for frame, own in OWN_THREADS.items() if re.match(own.names, thread_name))
