"""Parsing of perf's symbols and objects into frames."""

from __future__ import annotations

import pytest
from hypothesis import given

from kvtop.model.profile.frames import Frame, FrameKind, make_frame, strip_clone_suffix
from tests.factories.stacks import ANY_TEXT

PYTHON_SO = "/root/lib/libpython3.13.so.1.0"


@pytest.mark.parametrize(
    ("symbol", "dso", "kind"),
    [
        ("schedule", "[kernel.kallsyms]", FrameKind.KERNEL),
        ("entry_SYSCALL_64_after_hwframe", "[guest.kernel.kallsyms]", FrameKind.KERNEL),
        ("ext4_sync_file", "[ext4]", FrameKind.KERNEL),
        ("nf_hook", "/lib/modules/6.1/kernel/net/nf.ko.xz", FrameKind.KERNEL),
        ("bpf_prog_1234_x", "bpf_prog_1234_x", FrameKind.KERNEL),
        ("tcp_ack", "/usr/lib/debug/lib/modules/6.1/vmlinux", FrameKind.KERNEL),
        ("__vdso_clock_gettime", "[vdso]", FrameKind.NATIVE),
        ("org.acme.Tile.draw", "[JIT app cache]", FrameKind.NATIVE),
        ("__kuser_cmpxchg", "[vectors]", FrameKind.NATIVE),
        ("main", "/home/me/vmlinux-tools/app", FrameKind.NATIVE),
        ("_start", "/usr/bin/python3.13", FrameKind.NATIVE),
        ("_PyEval_EvalFrameDefault", PYTHON_SO, FrameKind.INTERPRETER),
        ("py_trampoline_evaluator", PYTHON_SO, FrameKind.INTERPRETER),
        ("PyObject_Vectorcall", "/opt/app/embeds-python", FrameKind.INTERPRETER),
        ("cfunction_vectorcall_FASTCALL_KEYWORDS", PYTHON_SO, FrameKind.INTERPRETER),
        ("_Py_BuiltinCallFastWithKeywords_StackRef", PYTHON_SO, FrameKind.INTERPRETER),
        ("_Py_VectorCall_StackRefSteal.cold", PYTHON_SO, FrameKind.INTERPRETER),
        ("_TAIL_CALL_LOAD_ATTR_SLOT", "/usr/bin/python3.14", FrameKind.INTERPRETER),
        ("[unknown 0x5a3b10]", "/usr/bin/python3.13", FrameKind.INTERPRETER),
        ("[unknown]", PYTHON_SO, FrameKind.INTERPRETER),
        ("[unknown]", "/opt/x/loop.cpython-313-x86_64-linux-gnu.so", FrameKind.UNKNOWN),
        ("type_call", "/usr/bin/postgres", FrameKind.NATIVE),
        ("range_vectorcall", PYTHON_SO, FrameKind.NATIVE),
        ("_PyObject_Calloc", PYTHON_SO, FrameKind.NATIVE),
        ("[unknown 0x1f20]", "/usr/lib/libcrypto.so.3", FrameKind.UNKNOWN),
        ("", "", FrameKind.UNKNOWN),
    ],
)
def test_kind_follows_from_symbol_and_object(symbol: str, dso: str, kind: FrameKind) -> None:
    assert make_frame(symbol, dso).kind is kind


def test_a_python_frame_is_identified_by_its_file_and_not_its_jit_object() -> None:
    first = make_frame("py::Raft.append:/srv/kv/core.py", "/tmp/jitted-11-5.so")
    second = make_frame("py::Raft.append:/srv/kv/core.py+0x1b", "/tmp/jitted-12-9.so")
    assert first == second == Frame("Raft.append", "core.py", FrameKind.MANAGED, "/srv/kv/core.py")


def test_an_init_file_is_shown_with_its_package() -> None:
    assert make_frame("py::<module>:/x/json/__init__.py", "").object == "json/__init__.py"


def test_a_frozen_module_keeps_its_placeholder_file_name() -> None:
    frame = make_frame("py::_find:<frozen importlib._bootstrap>", "")
    assert frame.file == frame.object == "<frozen importlib._bootstrap>"


@pytest.mark.parametrize("tier", ["~", "^", "+", "*", "*'", "o+'", ""])
def test_a_javascript_function_is_the_same_in_every_v8_tier(tier: str) -> None:
    frame = make_frame(f"JS:{tier}get total /srv/my app/shop.js:3:243", "/tmp/perf-7.map")
    assert frame == Frame("get total", "shop.js", FrameKind.NATIVE, "/srv/my app/shop.js", 3)


def test_a_javascript_function_without_a_name_is_anonymous() -> None:
    frame = make_frame("LazyCompile:~ node:internal/modules/cjs/loader:12:3", "")
    assert (frame.symbol, frame.object) == ("(anonymous)", "loader")


def test_a_javascript_symbol_without_a_location_is_unchanged() -> None:
    assert make_frame("JS:no place", "/tmp/perf-7.map").symbol == "JS:no place"


@pytest.mark.parametrize(
    ("symbol", "name"),
    [
        ("org/acme/A.b_[0]", "org/acme/A.b"),
        ("org/acme/A.b_[j]", "org/acme/A.b"),
        (
            "void [App] Acme.Shop::Total(int32)[OptimizedTier1]",
            "void [App] Acme.Shop::Total(int32)",
        ),
        ("JS:*no place", "JS:no place"),
        ("wasm-function[12]-liftoff", "wasm-function[12]"),
        ("acme::parse::h0123456789abcdef", "acme::parse"),
        ("_RNvC4acme5parse", "acme::parse"),
        ("_RNvC4acme5parse@plt", "acme::parse@plt"),
        ("camlStdlib__List__map_154", "Stdlib.List.map_154"),
        ("Lorg/acme/A;::b", "org/acme/A::b"),
        ("_[j]", "_[j]"),
    ],
)
def test_symbol_is_demangled_and_loses_its_compilation_tier(symbol: str, name: str) -> None:
    assert make_frame(symbol, "/bin/x").symbol == name


@pytest.mark.parametrize(
    ("clone", "function"),
    [
        ("parse.isra.0", "parse"),
        ("parse.constprop.0.isra.1", "parse"),
        ("parse.cold", "parse"),
        ("parse.lto_priv.0.part.3", "parse"),
        ("main.part", "main.part"),
        ("parse(int) [clone .isra.0] [clone .cold]", "parse(int)"),
        ("parse(int) (.isra.0)", "parse(int)"),
        ("parse.avx2", "parse"),
        ("parse.arch_haswell.0", "parse"),
        ("main.run.func1.2", "main.run.func1.2"),
        ("try_to_wake_up.part.0_[k]", "try_to_wake_up_[k]"),
        ("_ZN4acme3runEi.__uniq.12.cfi", "_ZN4acme3runEi"),
        (
            "_ZN4core3fmt..Bar3fmt17h0123456789abcdefE.x_[k]",
            "_ZN4core3fmt..Bar3fmt17h0123456789abcdefE_[k]",
        ),
    ],
)
def test_clone_suffix_is_stripped(clone: str, function: str) -> None:
    assert strip_clone_suffix(clone) == function


def test_a_k_suffix_marks_a_kernel_function() -> None:
    assert make_frame("tcp_ack_[k]", "").kind is FrameKind.KERNEL


def test_an_offset_is_dropped_but_an_operator_is_kept() -> None:
    assert make_frame("main+0x1f", "/bin/x").symbol == "main"
    assert make_frame("operator+", "/bin/x").symbol == "operator+"


def test_object_is_the_short_name_that_perf_report_shows() -> None:
    assert make_frame("puts", "/usr/lib/x86_64-linux-gnu/libc.so.6").object == "libc.so.6"
    assert make_frame("f", "[kernel.kallsyms]").object == "[kernel.kallsyms]"
    assert make_frame("[unknown]", "/usr/lib/libz.so").symbol == "[unknown]"


@given(ANY_TEXT, ANY_TEXT)
def test_all_strings_of_a_frame_are_printable(symbol: str, dso: str) -> None:
    for text in (symbol, "py::" + symbol):
        frame = make_frame(text, dso)
        assert frame.symbol.isprintable() and frame.object.isprintable()
        assert frame.file.isprintable() and len(frame.symbol) <= 1024


def test_the_neighbor_in_a_name_of_an_older_recording_is_dropped() -> None:
    frame = Frame("[unknown 0x1f20 near parse]", "nginx", FrameKind.UNKNOWN)

    assert frame.symbol == "[unknown 0x1f20]"


@pytest.mark.parametrize(
    ("symbol", "name"),
    [
        ("pthread_cond_wait@@GLIBC_2.3.2", "pthread_cond_wait"),
        ("memcpy@GLIBC_2.2.5", "memcpy"),
        ("__GI___libc_write", "__libc_write"),
        ("write@plt", "write@plt"),
    ],
)
def test_names_lose_glibcs_versions_and_aliases(symbol: str, name: str) -> None:
    assert make_frame(symbol, "/lib/libc.so.6").symbol == name
