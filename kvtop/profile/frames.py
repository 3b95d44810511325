"""One frame of a call stack: its safe name, the object it lives in, and its kind."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from enum import IntEnum

from kvtop.profile.cython import source_name
from kvtop.profile.demangle import CLONE_SUFFIX, MANGLED_PREFIXES, demangle
from kvtop.util.sanitize import safe_text

UNKNOWN_SYMBOL = "[unknown]"
NO_STACK = "[no stack]"
"""The name of a stack without frames, such as idle time, in files."""
_NAMELESS = re.compile(r"\[unknown(?: 0x([0-9a-f]+)(?: near .+)?)?\]")


class FrameKind(IntEnum):
    """What sort of code a frame is; colours and folding go by it."""

    MANAGED = 0
    NATIVE = 1
    KERNEL = 2
    INTERPRETER = 3
    """The interpreter's own calling machinery between two Python frames."""
    UNKNOWN = 4
    GROUP = 5
    """No code: the root, or a node, thread or role that stacks are grouped under."""


FRAME_KINDS_BY_NAME = {kind.name.lower(): kind for kind in FrameKind} | {
    "python": FrameKind.MANAGED,
    "glue": FrameKind.INTERPRETER,
}
"""The kinds as files spell them, including the names in older recordings and rules files."""


@dataclass(frozen=True, slots=True)
class Frame:
    """A function as the screen names it; equal frames merge in every view.

    ``symbol``, ``object`` and ``file`` are safe display text. ``object`` is the short name that
    ``perf report`` shows (``libc.so.6``, ``[kernel.kallsyms]``), for Python the file's own.
    ``file`` is a source file, empty where unknown; ``line`` is 0 where unknown. Of a Python
    function it is the line that ran, which only the Python sampler knows.
    """

    symbol: str
    object: str
    kind: FrameKind
    file: str = ""
    line: int = 0

    @property
    def function(self) -> Frame:
        """The frame without its line: the same for every line of a Python function."""
        return replace(self, line=0) if self.line and self.kind is FrameKind.MANAGED else self


NO_PYTHON_FRAME = Frame("[no Python frame]", "python", FrameKind.NATIVE)
"""The whole stack of a thread that ran only C code when the Python sampler read it."""
KERNEL_OBJECT = "[kernel.kallsyms]"
_OFFSET = re.compile(r"\+0x[0-9a-f]+$")
_KERNEL_OBJECT = re.compile(
    r"\[(kernel|guest\.kernel|bpf)|(^|[/\[])(vmlinu[xz][^/]*|kcore)$|\.ko(\.(gz|xz|zst))?$|^bpf_prog_"
)
_KERNEL_MODULE = re.compile(
    r"\[(?!vdso|vvar|vsyscall|vectors|sigpage|heap|stack|anon|unknown|uprobes|shmem|shadow_stack|jit\])"
    r"[a-z\d][\w-]*\]"
)
"""Any name in brackets that is no special mapping of a process."""
_INTERPRETER = re.compile(r"(lib)?python[\d.]*[a-z]*(\.so[\d.]*)?")
# Calling machinery of CPython 3.8 to 3.15, in whatever object it was linked into.
_GLUE = re.compile(
    r"_?PyEval_(Eval\w*|Vector|CallObject\w*|FrameClearAndPop)|_PyEvalFramePushAndInit\w*"
    r"|_TAIL_CALL_\w+|py_trampoline_evaluator|_Py_trampoline_func_start"
    r"|_?PyObject_(Vectorcall\w*|MakeTpCall|FastCall\w*|Call(?!oc|Finalizer)\w*)"
    r"|_?PyVectorcall_\w+|_PyFunction_Vectorcall"
    r"|_PyCFunction_\w*[Cc]all\w*|PyCFunction_Call|_PyMethodDef_RawFastCall\w*"
)
# Static functions of CPython. Other programs use these names too, so that only those in an object
# named python count.
_GLUE_IN_PYTHON = re.compile(
    r"(method|cfunction|partial)_vectorcall(_\w+)?|vectorcall_(method|maybe|unbound)"
    r"|object_vacall|cfunction_call|method_call|function_code_fastcall|_?call_function"
    r"|slot_tp_call|type_call|wrap_call|gen_send_ex2?|gen_iternext|partial_call|do_call_core"
)
# V8's `JS:*serve /srv/x.js:12:3`; the mark is `~` interpreted, `^`, `+` and `*` compiled more and
# more, with `o` while it ran, with `'` for one context.
_TIER = r"(?:[~^]|o?[*+]'?)"
_JAVASCRIPT = re.compile(
    rf"(?:(?:JS|LazyCompile|Function|Eval|Script):{_TIER}?|{_TIER})"
    r"(?P<name>.*?) ?"
    r"(?P<file>(?:/|node:|file:|[A-Z]:\\|evalmachine\.|\[|internal/|native |\w+\.js:).*?)"
    r":(?P<line>\d+)(?::\d+)?"
)
_V8_MARK = re.compile(rf"^(JS|LazyCompile|Function|Eval|Script):{_TIER}")
_KERNEL_SUFFIX = re.compile(r"(?<=.)_\[k\]$")
"""The suffix that stackcollapse-perf.pl and async-profiler give to functions of the kernel."""
# These marks say how a method was compiled. async-profiler, stackcollapse-perf.pl, .NET and V8's
# WebAssembly add them to the name.
_COMPILED = re.compile(
    r"(?<=.)(_\[[ij01w]\]|-(liftoff|turbofan)"
    r"|\[(MinOpt\w*|Optimized\w*|QuickJitted\w*|Instrumented\w*|Tier\w*|Unknown|PreJIT|ReadyToRun)\])+$"
)
DEMANGLED_CLONE = r" (?:\[clone [^\]\n]*\]|\(\.[\w.]+\))"
"""A regex for a compiler's clone, as the demanglers of GCC and LLVM write it."""
_CLONE_SUFFIX = re.compile(rf"(?<=.)(?:{CLONE_SUFFIX}|{DEMANGLED_CLONE})+(?=(?:_\[k\])?$)")
# Of mangled names only Rust's have dots: in others a dot begins what the compiler added.
_MANGLED_CLONE = re.compile(r"(_{1,2}(?:ZN[\w.$]+17h[0-9a-f]{16}E|[ZR][^.]+))\..*?(_\[k\])?$")
# perf-map-agent writes classes of Java as the JVM does: `Lorg/acme/A;::run`.
_JAVA_CLASS = re.compile(r"^L([\w/$]+);(?=::)")
_RUST_HASH = re.compile(r"(?<=.)::h[0-9a-f]{16}$")


def make_frame(raw_symbol: str, raw_dso: str) -> Frame:
    """Build the frame for a symbol and object as ``perf script`` prints them.

    It drops a ``+0x1f`` offset and marks of how the function was compiled. It translates names of
    ``-X perf`` (``py::name:/path``), C++, Rust, V8 and Cython, and escapes what is not printable.
    """
    symbol = _OFFSET.sub("", raw_symbol.strip())
    dso = raw_dso.strip()
    if symbol.startswith("py::"):
        name, _, file = symbol[4:].partition(":")
        return managed_frame(name, file)
    if _KERNEL_SUFFIX.search(symbol):
        symbol, dso = _KERNEL_SUFFIX.sub("", symbol), KERNEL_OBJECT
    symbol = _V8_MARK.sub(r"\1:", _COMPILED.sub("", symbol))
    symbol = _JAVA_CLASS.sub(r"\1", _RUST_HASH.sub("", demangle(symbol)))
    javascript = _JAVASCRIPT.fullmatch(symbol)
    if javascript is not None:
        file = safe_text(javascript["file"])
        name = safe_text(javascript["name"]) or "(anonymous)"
        return Frame(name, short_file_name(file), FrameKind.NATIVE, file, int(javascript["line"]))
    object_name = safe_text(dso if dso.startswith("[") else dso.rpartition("/")[2])
    if not symbol or _NAMELESS.fullmatch(symbol):
        if _INTERPRETER.fullmatch(object_name):
            return Frame(f"[{object_name}]", object_name, FrameKind.INTERPRETER)
        return Frame(safe_text(symbol) or UNKNOWN_SYMBOL, object_name, FrameKind.UNKNOWN)
    return Frame(safe_text(source_name(symbol)), object_name, _kind(symbol, dso, object_name))


def strip_clone_suffix(symbol: str) -> str:
    """The function that a compiler's clone is a part or a version of: ``parse`` for ``parse.cold``.

    Files have this name, because nobody looks there for the code of a clone.
    """
    if symbol.startswith(MANGLED_PREFIXES):
        symbol = _MANGLED_CLONE.sub(r"\1\2", symbol)
    return _CLONE_SUFFIX.sub("", symbol)


def unsymbolized_name(address: int, near: str = "") -> str:
    """The symbol of a function without a name that begins at an address of its object.

    ``near`` is the exported function that is nearest to it.
    """
    return f"[unknown 0x{address:x}{' near ' if near else ''}{demangle(near)}]"


def unsymbolized_address(symbol: str) -> int | None:
    """The address where a function of `unsymbolized_name` begins; None for any other symbol."""
    match = _NAMELESS.fullmatch(symbol)
    return int(match[1], 16) if match is not None and match[1] else None


def managed_frame(name: str, file: str, line: int = 0) -> Frame:
    """Make a frame whose object is its source file, so that it is the same in every process."""
    file = safe_text(file)
    return Frame(safe_text(name), short_file_name(file), FrameKind.MANAGED, file, line)


PYTHON_FILE = r"(?:[^()<>]*\.pyx?|<(?:frozen [\w. ]+|string|stdin|ipython-input[^<>]*|__\w+__)>)"
"""A regex: a path, or what the interpreter calls code that has none."""


def is_python_file(file: str) -> bool:
    return re.fullmatch(PYTHON_FILE, file) is not None


def frame_from_source(file: str, line: int, name: str, object_name: str = "") -> Frame:
    """Make a frame of a function whose source file is known; Python's are recognised by the file.

    Of others the line that ran is left out, or each would be a function of its own.
    """
    if is_python_file(file):
        return managed_frame(name, file, line)
    return replace(make_frame(strip_clone_suffix(name), object_name), file=safe_text(file))


def short_file_name(file: str) -> str:
    """The base name of a source file; for ``__init__.py`` and ``__main__.py`` also the package."""
    head, _, base = file.rpartition("/")
    if base in ("__init__.py", "__main__.py") and head:
        return f"{head.rpartition('/')[2]}/{base}"
    return base


def _kind(symbol: str, dso: str, object_name: str) -> FrameKind:
    if _KERNEL_OBJECT.search(dso) or _KERNEL_MODULE.fullmatch(dso):
        return FrameKind.KERNEL
    base = strip_clone_suffix(symbol)
    if _GLUE.fullmatch(base) or ("python" in object_name and _GLUE_IN_PYTHON.fullmatch(base)):
        return FrameKind.INTERPRETER
    return FrameKind.NATIVE
