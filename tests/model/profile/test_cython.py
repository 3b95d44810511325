"""Translation of Cython symbols. The examples are from real modules built with Cython 3.3."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvtop.model.profile.cython import source_name
from kvtop.model.profile.frames import Frame, FrameKind, make_frame
from kvtop.model.profile.labels import shorten

SOURCE_NAMES = {
    "__pyx_pw_6uvloop_4loop_4Loop_45run_until_complete": "uvloop.loop.Loop.run_until_complete",
    "__pyx_pf_6uvloop_4loop_4Loop_44run_until_complete": (
        "uvloop.loop.Loop.run_until_complete [body]"
    ),
    "__pyx_f_6uvloop_4loop_4Loop__run": "uvloop.loop.Loop._run [cdef]",
    "__pyx_f_6uvloop_4loop___uv_stream_on_read": "uvloop.loop.__uv_stream_on_read [cdef]",
    "__pyx_f_3pkg_3mod___pyx_unpickle_Thing__set_state": (
        "pkg.mod.__pyx_unpickle_Thing__set_state [cdef]"
    ),
    # The number is a serial number, although it could be the length of a class `get` or `c`.
    "__pyx_pw_3pkg_3mod_3get_buffer": "pkg.mod.get_buffer",
    "__pyx_pf_3pkg_3mod_4call_me": "pkg.mod.call_me [body]",
    "__pyx_pf_3pkg_3mod_get_buffer": "pkg.mod.get_buffer [body]",
    "__pyx_pw_3pkg_3mod_3f": "pkg.mod.f",
    "__pyx_pw_3pkg_3mod_25_": "pkg.mod._",
    "__pyx_pw_3pkg_3mod_2Py_5_3d": "pkg.mod.Py._3d",
    # Nested functions and classes.
    "__pyx_pw_3pkg_3mod_5outer_5inner_1innermost": "pkg.mod.outer.inner.innermost",
    "__pyx_pf_3pkg_3mod_5outer_inner": "pkg.mod.outer.inner [body]",
    "__pyx_pf_3pkg_3mod_5outer_2second_one": "pkg.mod.outer.second_one [body]",
    "__pyx_pw_3pkg_3mod_5outer_4__pyx_lambda_funcdef_lambda": "pkg.mod.outer.<lambda>",
    "__pyx_pw_3pkg_3mod_5outer_5__pyx_lambda_funcdef_lambda1": "pkg.mod.outer.<lambda1>",
    "__pyx_pw_6uvloop_4loop_11SSLProtocol_15_start_shutdown___pyx_lambda_funcdef_lambda5": (
        "uvloop.loop.SSLProtocol._start_shutdown.<lambda5>"
    ),
    "__pyx_pf_3pkg_3mod_5Thing___init__": "pkg.mod.Thing.__init__ [body]",
    "__pyx_gb_3pkg_3mod_11gen_it": "pkg.mod.gen_it [generator]",
    "__pyx_gb_3pkg_3mod_3run_2generator6": "pkg.mod.run.generator6 [generator]",
    # Properties, type slots and fused types.
    "__pyx_getprop_3pkg_3mod_5Thing_value": "pkg.mod.Thing.value [get]",
    "__pyx_pf_3pkg_3mod_5Thing_5value_2__set__": "pkg.mod.Thing.value.__set__ [body]",
    "__pyx_tp_dealloc_3pkg_3mod_Thing": "pkg.mod.Thing [tp_dealloc]",
    "__pyx_mp_ass_subscript_3pkg_3mod_Thing": "pkg.mod.Thing [mp_ass_subscript]",
    "__pyx_specialmethod___pyx_pw_3pkg_2mv_9lowercase_7__next__": (
        "pkg.mv.lowercase.__next__ [special method]"
    ),
    "__pyx_fuse_0__pyx_pw_3pkg_3mod_37fused_def": "pkg.mod.fused_def [type 0]",
    "__pyx_fuse_1__pyx_f_3pkg_3mod_fused_one": "pkg.mod.fused_one [cdef, type 1]",
    "__pyx_pw_3pkg_3mod_33__pyx_fuse_1__pyx_f_3pkg_3mod_fused_one": "pkg.mod.fused_one [type 1]",
    "__pyx_pf_3pkg_3mod_32__pyx_fuse_1__pyx_f_3pkg_3mod_fused_one": (
        "pkg.mod.fused_one [body, type 1]"
    ),
    # Dotted module names, non-ASCII letters and compiler suffixes.
    "__pyx_memoryview___pyx_pf_15View_dot_MemoryView_10memoryview_20copy": (
        "View.MemoryView.memoryview.copy [body]"
    ),
    "__pyx_Upw_3pkg_3mod_5Gre_3lnge_cmc3nsx": "pkg.mod.Größe.länge",
    "__pyx_pf_6uvloop_4loop_8UVHandle_2__init__.isra.0": (
        "uvloop.loop.UVHandle.__init__ [body].isra.0"
    ),
}


@pytest.mark.parametrize("symbol", SOURCE_NAMES)
def test_symbol_is_translated_to_its_source_name(symbol: str) -> None:
    assert source_name(symbol) == SOURCE_NAMES[symbol]
    assert make_frame(symbol, "/lib/x.so") == Frame(SOURCE_NAMES[symbol], "x.so", FrameKind.NATIVE)


def test_distinct_symbols_get_distinct_names() -> None:
    assert len(set(SOURCE_NAMES.values())) == len(SOURCE_NAMES)


@pytest.mark.parametrize(
    "symbol",
    [
        "__pyx_pymod_exec_loop",
        "__pyx_memoryview_new",
        "__pyx_sq_item_array",
        "__pyx_pw___pyx_array_1__reduce_cython__",
        "__pyx_f_9short_x",
        "__pyx_f_3pkg_",
        "__pyx_Upw_1",
        "__Pyx_PyObject_Call",
        "x__pyx_f_3pkg_run",
        "__pyx_f_3pkg_run(int)",
    ],
)
def test_symbol_without_a_source_name_is_unchanged(symbol: str) -> None:
    assert source_name(symbol) == symbol


@example("U_")
@example("Uf_1a_99999999999")
@given(st.text(alphabet="_pwfgbU0123456789adot.ü") | st.text())
def test_arbitrary_text_never_raises(text: str) -> None:
    assert source_name(f"__pyx_{text}")
    assert source_name(f"__pyx_pw_{text}")
    assert text.startswith("__pyx_") or source_name(text) == text


IDENTIFIER = st.from_regex(r"[A-Za-z_][A-Za-z_]{0,12}", fullmatch=True)


@given(st.lists(IDENTIFIER, min_size=1, max_size=4), IDENTIFIER)
def test_cdef_function_keeps_all_its_scopes(scopes: list[str], name: str) -> None:
    path = "".join(f"{len(scope)}{scope}_" for scope in scopes)
    assert source_name(f"__pyx_f_{path}{name}") == ".".join([*scopes, name]) + " [cdef]"


def test_shortening_drops_the_role_before_the_modules() -> None:
    name = SOURCE_NAMES["__pyx_pf_6uvloop_4loop_4Loop_44run_until_complete"]
    labels = [shorten(name, width) for width in (42, 40, 35, 27, 23, 18)]
    assert labels == [
        "uvloop.loop.Loop.run_until_complete [body]",
        "uvloop.loop.Loop.run_until_complete",
        "uvloop.loop.Loop.run_until_complete",
        "Loop.run_until_complete",
        "Loop.run_until_complete",
        "run_until_complete",
    ]
