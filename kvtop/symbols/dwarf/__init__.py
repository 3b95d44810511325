"""Reads which functions and lines are at an address of a C, C++ or Rust program.

One instruction of optimized code often belongs to several functions:

    commit            store.cpp:22    the only one that the symbol table knows
    wait_for_quorum   store.cpp:10    inlined into commit at line 22

DWARF records that. It comes from the target, and a large program has gigabytes of it, so each
object is read by a helper process of its own. kvtop uses only `reader`, which starts and asks the
helpers, each with its share of `memory`. In a helper, `helper` answers over the `channel`,
`debug_info` finds the functions, `names` names them, and `libdw` calls the library of elfutils,
with `zstd_sections` for what older versions cannot read.
"""
