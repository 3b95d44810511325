"""Translation of mypyc's symbols. The examples are from the wheel of black 24.2."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.code_origin import is_compiled_python
from kvtop.model.profile.frames import make_frame
from kvtop.model.profile.mypyc import python_name

EXTENSION = "/venv/30fcd__mypyc.cpython-311-x86_64-linux-gnu.so"


@pytest.mark.parametrize(
    ("symbol", "expected"),
    [
        ("CPyDef_strings___fix_docstring", "strings.fix_docstring [mypyc]"),
        ("CPyPy_pytree___Leaf___clone", "pytree.Leaf.clone [mypyc wrapper]"),
        ("CPyDef_driver___TokenProxy_____iter__", "driver.TokenProxy.__iter__ [mypyc]"),
        ("CPyDef_parsing____parse.cold", "parsing._parse [mypyc].cold"),
        ("CPyDef__width_table_____top_level__", "_width_table.<module> [mypyc]"),
        (
            "CPyDef_tokenize___generate_tokens_gen_____mypyc_generator_helper__",
            "tokenize.generate_tokens [mypyc generator]",
        ),
        (
            "CPyDef_pytree_____mypyc_lambda__0___3_init___3_Pattern_obj_____call__",
            "pytree.__init___Pattern.<lambda> [mypyc closure]",
        ),
        ("CPyDict_GetItem", "CPyDict_GetItem"),
    ],
)
def test_a_symbol_gets_its_python_name(symbol: str, expected: str) -> None:
    assert python_name(symbol) == expected


@pytest.mark.parametrize(
    ("symbol", "expected"),
    [
        ("CPyDef_strings___fix_docstring", True),
        ("CPyDef_function_of_a_single_module", True),
        ("__pyx_pw_3pkg_3mod_3get_buffer", True),
        ("__pyx_f_6uvloop_4loop_4Loop__run", False),
        ("CPyDict_GetItem", False),
        ("scan_string.constprop.0", False),
    ],
)
def test_compiled_python_is_told_from_the_c_code_of_an_extension(
    symbol: str, expected: bool
) -> None:
    assert is_compiled_python(make_frame(symbol, EXTENSION)) is expected


@given(st.text(alphabet="_3a.", max_size=30))
def test_any_symbol_gets_a_name(path: str) -> None:
    assert python_name(f"CPyDef_{path}")
