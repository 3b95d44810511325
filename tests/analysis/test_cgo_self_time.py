"""The C code that Go calls has its own rows in the table of functions."""

from __future__ import annotations

import pytest

from kvtop.analysis.functions.tables import listed_functions
from kvtop.model.profile.stacks import StackTable

GO = [(name, "packer") for name in ("main.pack", "main._Cfunc_compress2", "runtime.cgocall")]
C_STUB = "_cgo_0a1b2c3d4e5f_Cfunc_compress2", "packer"
UNNAMED = "[unknown 0x4970]", "libz.so.1"


@pytest.mark.parametrize(
    ("callees", "row"),
    [
        ([UNNAMED], "[libz.so.1]"),
        ([C_STUB, UNNAMED], "[libz.so.1]"),
        ([C_STUB, ("deflate", "libz.so.1"), UNNAMED], "deflate"),
        ([("write", "libc.so.6"), ("ksys_write", "[kernel.kallsyms]")], "write"),
        ([("[unknown]", "packer")], "[packer]"),
        ([("runtime.exitsyscall", "packer")], "main._Cfunc_compress2"),
    ],
)
def test_a_stub_has_only_the_cost_of_the_call_as_self_time(callees, row):
    table = StackTable()
    counts = {table.stack_id([table.frame_id(*frame) for frame in GO + callees]): 10}

    rows = listed_functions(table, counts)

    assert {function.symbol: function.samples for function in rows if function.samples} == {row: 10}
    assert {function.total_share for function in rows} == {1.0}
