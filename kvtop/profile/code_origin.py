"""Whose code a function is, by its names alone: the program's, a library's, the interpreter's.

`code_origin` says it of one function, and `representative_frames`
finds the functions that a stack is shown as: of
``_start, main, handle, json.loads, memmove`` it is ``handle``, the program's own. The functions
below them say what the program had a library or its runtime do.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from enum import IntEnum
from functools import lru_cache

from kvtop.profile.frames import Frame, FrameKind, make_frame, strip_clone_suffix
from kvtop.profile.labels import shorten, strip_arguments
from kvtop.profile.runtime_frames import is_runtime_frame


class CodeOrigin(IntEnum):
    """Whose code a function is; on each stack the greatest counts."""

    SYSTEM = 0
    """The kernel, system libraries, code without a name."""
    RUNTIME = 1
    """The interpreter, the event loop."""
    LIBRARY = 2
    """The language's standard library, installed packages."""
    ENTRY_POINT = 3
    """The program's, but without a name that says more than its caller's: module level code, main,
    lambdas, comprehensions."""
    APPLICATION = 4


_LIBRARY_FILES = re.compile(
    r"/(site|dist)-packages/|/lib(64)?/python3?[\d.]*/|python\d+\.zip/|/node_modules/"
    r"|^<(?!stdin|console|\w+-input)|^java/|^node:|^(file://)?/usr/(share|lib)/node"
)
_EXAMPLE_CLUSTER = "/kvtop/workload/"
"""The Raft store is the application even when kvtop is installed in site-packages."""
REGEX_PREFIX = "RegExp:"
_COMMANDS = re.compile(r"/bin/[^/.]+$")
"""A script that pip writes to start a program, whose code is elsewhere."""
_ENTRY = re.compile(
    r"(.*[.:])?(main|_M_run|\(anonymous\)|<(module|lambda|genexpr|listcomp|setcomp|dictcomp|locals)>)"
)
_INTERPRETERS = re.compile(
    r"(lib)?(python|node|ruby|perl|php|lua|jvm|java|mono|coreclr|beam|deno|bun|bash|dash|zsh)[\w.+-]*"
)
# A program's own libraries have no version; extension modules do not begin with "lib". Those that
# Python's packages bring with them have a hash in their name.
_SHARED_OBJECT = re.compile(
    r"lib.*(-[0-9a-f]{8}\.so|\.so\.\d).*|lib(c|m)\.so|(?!lib).*\.(so(\.\d+)*|node)|\[(vdso|vsyscall)\]"
)
_LIBRARY_NAMES = re.compile(
    # C++ and Rust; then the allocators that programs bring with them.
    r"[<&]*(mut )?(std|core|alloc|hashbrown|__gnu_cxx|__cxxabiv1|compiler_builtins)::.*"
    # Only Rust's own library has functions of a type without a module: `<str>::to_lowercase`.
    r"|<[&*]*(mut |const )?\[?\w+\]?( as (std|core|alloc)::.*)?>::.*"
    r"|operator (new|delete).*|(je|mi|tc)_\w+|tcmalloc::.*|__rust_\w+|__rdl_\w+"
    # Go and Java.
    r"|(archive|bufio|bytes|cmp|compress|container|context|crypto|database|debug|encoding|errors"
    r"|expvar|fmt|go|hash|html|image|internal|io|iter|log|maps|math|mime|net|os|path|reflect|regexp"
    r"|slices|sort|strconv|strings|sync|syscall|text|time|unicode|unique|vendor|weak"
    r"|golang\.org/x|google\.golang\.org)(/[\w./-]+)?\.[A-Z(\[a-z].*"
    r"|L?(java|javax|jdk|sun|com/sun)[/.].*"
)
# Its parts in assembly language have no package in their names.
_RUNTIME_OF_GO = re.compile(
    r"runtime[./].*|(memeq|cmp|index|indexbyte|count|aeshash)body|gcWriteBarrier\w*|gogo"
)


@lru_cache(maxsize=16384)
def code_origin(frame: Frame) -> CodeOrigin:
    if frame.kind is FrameKind.INTERPRETER:
        return CodeOrigin.RUNTIME
    if frame.kind is FrameKind.MANAGED and (is_runtime_frame(frame) or is_dispatcher(frame)):
        return CodeOrigin.RUNTIME
    if frame.kind not in (FrameKind.MANAGED, FrameKind.NATIVE):
        return CodeOrigin.SYSTEM
    if frame.file:
        if _LIBRARY_FILES.search(frame.file) and _EXAMPLE_CLUSTER not in frame.file:
            return CodeOrigin.LIBRARY
        if frame.symbol == "<module>" and _COMMANDS.search(frame.file):
            return CodeOrigin.RUNTIME
        return CodeOrigin.ENTRY_POINT if _ENTRY.fullmatch(frame.symbol) else CodeOrigin.APPLICATION
    if _SHARED_OBJECT.fullmatch(frame.object) or frame.symbol.endswith("@plt"):
        return CodeOrigin.SYSTEM
    if _INTERPRETERS.fullmatch(frame.object) or frame.symbol.startswith(REGEX_PREFIX):
        return CodeOrigin.RUNTIME
    if frame.symbol != "main" and is_runtime_frame(frame):
        return CodeOrigin.SYSTEM
    name = strip_arguments(strip_clone_suffix(frame.symbol))
    if _RUNTIME_OF_GO.fullmatch(name):
        return CodeOrigin.RUNTIME
    if _LIBRARY_NAMES.fullmatch(name) or "/" in frame.object:  # Another module of Go
        return CodeOrigin.LIBRARY
    if is_dispatcher(frame):
        return CodeOrigin.RUNTIME
    return CodeOrigin.ENTRY_POINT if _ENTRY.fullmatch(name) else CodeOrigin.APPLICATION


OriginInfo = tuple[CodeOrigin, bool]
"""Whose a function is, and whether it calls back, as an event loop does."""


def representative_frames(owned: Sequence[OriginInfo]) -> tuple[CodeOrigin, list[int]]:
    """The greatest owner on a stack, and the indices of the frames that stand for the stack.

    These are all frames of a program or library, but only the last one of a runtime or system.
    ``owned`` has the owner of each frame, the root first.
    """
    # What called an event loop, or began the thread, only started it.
    begin = max((index for index, (_, calls_back) in enumerate(owned) if calls_back), default=0)
    greatest = max((frame_owner for frame_owner, _ in owned[begin:]), default=CodeOrigin.SYSTEM)
    indices = [index for index in range(begin, len(owned)) if owned[index][0] is greatest]
    return greatest, indices if greatest in (
        CodeOrigin.LIBRARY,
        CodeOrigin.APPLICATION,
    ) else indices[-1:]


_CALLS_BACK = re.compile(
    r"(.*\.)?(run_forever|run_until_complete|_run_once|serve_forever"
    r"|process_request_thread|_bootstrap(_inner)?|_worker)"
    r"|Runner\.run"
)
_NATIVE_LOOPS = re.compile(
    r"start_thread|uv_run|aeMain|aeProcessEvents|ev_run|event_base_(loop|dispatch)|g_main_loop_run"
    r"|ngx_(worker_process_cycle|process_events_and_timers)|ServerLoop"
    r"|runtime\.(mcall|schedule|stopm|sysmon)"
)


@lru_cache(maxsize=16384)
def is_dispatcher(frame: Frame) -> bool:
    """Whether the function calls what others registered: an event loop or a thread's beginning."""
    if frame.kind is FrameKind.MANAGED:
        in_library = _LIBRARY_FILES.search(frame.file) is not None
        return in_library and _CALLS_BACK.fullmatch(frame.symbol) is not None
    return frame.kind is FrameKind.NATIVE and _NATIVE_LOOPS.fullmatch(frame.symbol) is not None


def is_application_event_loop(frame: Frame) -> bool:
    """Return whether a frame is an event loop in the program's executable, as redis's aeMain is."""
    if frame.kind is not FrameKind.NATIVE or not is_dispatcher(frame):
        return False
    if _SHARED_OBJECT.fullmatch(frame.object) or _INTERPRETERS.fullmatch(frame.object):
        return False
    return not is_runtime_frame(frame) and not _RUNTIME_OF_GO.fullmatch(frame.symbol)


_STARTS_THREAD = re.compile(
    r"(.*\.)?(_bootstrap(_inner)?|_worker|serve_forever|process_request_thread)|start_thread"
)
_RUNS_GREENLETS = re.compile(r"/(gevent/(baseserver|pywsgi)|eventlet/greenthread)\.py$")


def is_event_loop(frame: Frame) -> bool:
    """Whether the function runs all callbacks in one thread, so that each delays the others."""
    if _RUNS_GREENLETS.search(frame.file):
        return True
    return is_dispatcher(frame) and _STARTS_THREAD.fullmatch(frame.symbol) is None


# Functions that only lead from one language to another, or to a library that does the work.
_PLUMBING = re.compile(
    r"main|worker|(non-virtual thunk to )?node::.*"
    r"|Builtins_(\w*(Trampoline|Entry|IC|Handler)\w*|(Call|Construct)\w*)"
    r"|v8::internal::Builtin_(?!\w*Prototype)\w+"
)


def library_calls_at_leaf(frames: Iterable[Frame]) -> list[Frame]:
    """The system library's functions that the program's last function called, the outer ones first.

    They say what it had done: `deflate`, `sqlite3VdbeExec`. ``frames`` begin with the leaf.
    """
    calls: list[Frame] = []
    for index, frame in enumerate(frames):
        is_native = frame.kind is FrameKind.NATIVE
        if _is_glue(frame) or (is_native and code_origin(frame) >= CodeOrigin.LIBRARY):
            break
        if is_native and (is_runtime_frame(frame) or _PLUMBING.fullmatch(frame.symbol)):
            break
        if index and frame.kind is FrameKind.UNKNOWN and not _SHARED_OBJECT.fullmatch(frame.object):
            break  # compiled at run time, as regular expressions are
        if is_native:
            calls.append(frame)
    return calls[::-1]


@lru_cache(maxsize=16384)
def _is_glue(frame: Frame) -> bool:
    """Whether it is Python or its interpreter, which is NATIVE on stacks without Python's names."""
    return (
        frame.kind is FrameKind.MANAGED
        or make_frame(frame.symbol, frame.object).kind is FrameKind.INTERPRETER
    )


# Functions of V8 that only enter compiled code or look a property up.
_ENTERS = re.compile(
    r"\w*(Entry|Trampoline|Handler|Callback|Stub|(Load|Store)\w*IC)\w*"
    r"|v8::internal::.*(HandleApiCall|FunctionCallback).*|(non-virtual thunk to )?node::.*"
)
_BUILT_IN = re.compile(r"^(Builtin|Runtime)_")


def runtime_callee(frames: Iterable[Frame]) -> str:
    """What code without a name had its runtime do, such as ``StringAdd``: findings name that.

    ``frames`` begin at the root; the last one without a name counts. Where all have names, it is
    the library function that the runtime called, such as ``BrotliEncoderCompressStream``.
    """
    called, has_nameless, frames = "", False, list(frames)
    for frame in frames:
        if frame.kind is FrameKind.UNKNOWN:
            # Below a call of RegExp it is the compiled expression.
            called, has_nameless = called if called.startswith("RegExp") else "", True
        elif has_nameless and not called and _INTERPRETERS.fullmatch(frame.object):
            called = "" if _ENTERS.fullmatch(frame.symbol) else library_name(frame)
    if not has_nameless:
        calls = library_calls_at_leaf(reversed(frames))
        called = "".join(library_name(one) for one in calls[:1] if "Builtins_" not in one.symbol)
    return _BUILT_IN.sub("", called)


MAX_NAME_LENGTH = 40
_VARIANT = re.compile(
    r"^(Builtins_|v8::internal::(Builtin_)?|__(GI_+)?(libc_)?)|_(sse|ssse|avx|evex|erms|unaligned|movbe)\w*$"
)


@lru_cache(maxsize=4096)
def library_name(frame: Frame) -> str:
    """``memmove`` for ``__memmove_avx_unaligned_erms``, ``write`` for ``__GI___libc_write``."""
    if frame.symbol.startswith(REGEX_PREFIX):
        return shorten(frame.symbol, MAX_NAME_LENGTH)
    return shorten(strip_arguments(_VARIANT.sub("", frame.symbol)), MAX_NAME_LENGTH)
