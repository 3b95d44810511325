"""Recognizes HotSpot's own threads, which run no Java code and have no stack in a thread dump."""

from __future__ import annotations

import re

from kvtop.profile.frames import Frame, FrameKind

JVM_LIBRARY = "libjvm.so"
EXPLICIT_COLLECTION = "Runtime.gc"
"""The native method in which a thread waits for the collection that it asked for."""

JIT_COMPILER = Frame("[JIT compiler]", "", FrameKind.UNKNOWN)
GARBAGE_COLLECTOR = Frame("[garbage collector]", "", FrameKind.UNKNOWN)
VM_OPERATIONS = Frame("[JVM operations]", "", FrameKind.UNKNOWN)
"""The work at safepoints: thread dumps, deoptimization, and all of the serial collector."""
HOUSEKEEPING = Frame("[JVM housekeeping]", "", FrameKind.UNKNOWN)

# The kernel cuts thread names to 15 characters: "C2 CompilerThread0" is "C2 CompilerThre".
_FRAMES_BY_THREAD_NAME = {
    re.compile(r"C[12] CompilerThre|JVMCI|Sweeper thread"): JIT_COMPILER,
    re.compile(
        r"GC Thread|G1 |ParGC |CMS |Shenandoah|StrDedup|StringDedup"
        r"|[XZ](Worker|Driver|Director|Stat|Uncommitter|Unmapper)|RuntimeWorker"
    ): GARBAGE_COLLECTOR,
    re.compile(r"VM Thread"): VM_OPERATIONS,
    re.compile(r"VM Periodic|Service Thread|Monitor Deflati|Attach Listener"): HOUSEKEEPING,
}
FRAMES = frozenset(_FRAMES_BY_THREAD_NAME.values())


def jvm_thread_frame(thread_name: str) -> Frame | None:
    """Return the frame that stands for one of the JVM's own threads, or None for any other."""
    for pattern, frame in _FRAMES_BY_THREAD_NAME.items():
        if pattern.match(thread_name):
            return frame
    return None
