"""Recognizing what compiled code does by the names on its stacks."""

from __future__ import annotations

import pytest

from kvtop.analysis.functions.native_work import MIN_SHARE, TABLE_SCAN, recognize, share_of
from kvtop.model.profile.frames import make_frame, managed_frame
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable


def profile(stacks: dict[str, int]) -> Profile:
    """Build a profile from folded stacks. A frame is ``symbol`` or ``symbol in library``."""
    table, counts = StackTable(), {}
    for stack, samples in stacks.items():
        names = (frame.partition(" in ") for frame in stack.split(";"))
        frames = [make_frame(symbol, library or "mariadbd") for symbol, _, library in names]
        counts[table.stack_id([table.intern(frame) for frame in frames])] = samples
    return Profile.from_counts(table, counts)


def described(stacks: dict[str, int]) -> tuple[str, float] | None:
    work = recognize(profile(stacks))
    return None if work is None else (work.description, work.share)


@pytest.mark.parametrize(
    ("stack", "description"),
    [
        ("filesort(THD*, TABLE*);handler::ha_rnd_next;row_search_mvcc", "sorting rows"),
        ("handler::ha_write_tmp_row", "filling a temporary table to sort, group or combine rows"),
        ("ExecScan;heap_getnextslot@plt", "scanning a whole table"),
        ("ExecSeqScan;[unknown] in llvmjit.so;[unknown] in libLLVM-14.so", "JIT-compiling a query"),
        ("sqlite3VdbeExec;sqlite3VdbeSorterWrite", "sorting rows"),
        ("rdbSaveRio;lzf_compress", "saving a snapshot"),
        ("execute_ex;compile_file;[unknown]", "compiling PHP files"),
        ("lex_scan", "compiling PHP files"),
        ("[unknown] in psych.so;rb_funcallv;rb_gc_mark", "parsing YAML"),
        ("[unknown] in libyaml-0.so.2.0.9", "parsing YAML"),
        ("[unknown] in psych.so;yaml_emitter_emit in libyaml-0.so.2", "generating YAML"),
        ("deflate in libz.so.1;[unknown] in libz.so.1", "compressing data"),
        ("inflate in libz.so.1", "decompressing data"),
        ("crc32_z in libz.so.1", "computing checksums"),
        ("deflate in libz.so.1;crc32_z in libz.so.1", "compressing data"),
        ("[unknown] in libz.so.1.2.13", "compressing or decompressing data"),
        ("[unknown] in libcrypt.so.1.1.0", "hashing passwords"),
        ("[unknown] in libcrypto.so.3", "in cryptographic code"),
        ("SSL_do_handshake in libssl.so.3;BN_mod_exp in libcrypto.so.3", "in TLS handshakes"),
        ("rb_reg_search;onig_search", "matching regular expressions"),
        ("regexp.(*Regexp).doExecute", "matching regular expressions"),
        ("gc_collect_main.constprop.0", "collecting garbage"),
        ("G1ParScanThreadState::trim_queue_to_threshold", "collecting garbage"),
        ("CompileBroker::compiler_thread_loop;Matcher::match", "JIT-compiling code"),
        ("copy_page_range in [kernel.kallsyms]", "forking"),
    ],
)
def test_well_known_names_show_the_activity(stack: str, description: str) -> None:
    assert described({stack: 3, "main;serve": 1}) == (description, 0.75)


@pytest.mark.parametrize(
    "stack", ["main;serve", "[unknown 0x1234 near compile_file]", "main in psych", "ret_from_fork"]
)
def test_other_names_show_nothing(stack: str) -> None:
    assert described({stack: 10}) is None


@pytest.mark.parametrize("function", ["tree_traverse", "gc_run", "end_write", "deflate", "fork"])
def test_the_name_of_a_function_of_the_application_is_no_evidence(function: str) -> None:
    assert described({f"{function} in shop": 10}) is None


def test_a_library_that_is_linked_into_the_application_is_known_by_its_prefix() -> None:
    assert described({"ZSTD_compressBlock_fast in shop": 10}) == ("compressing data", 1.0)


def test_an_empty_profile_shows_nothing() -> None:
    assert described({}) is None


def test_the_name_of_a_python_function_is_no_evidence() -> None:
    table = StackTable()
    stack = table.stack_id([table.intern(managed_frame("deflate", "/srv/prices.py"))])
    assert recognize(Profile.from_counts(table, {stack: 10})) is None


@pytest.mark.parametrize(("surplus", "is_recognized"), [(0, True), (-1, False)])
def test_a_minor_activity_is_not_reported(surplus: int, is_recognized: bool) -> None:
    samples = round(100 * MIN_SHARE) + surplus
    assert (described({"deflate": samples, "main": 100 - samples}) is not None) is is_recognized


def test_truncated_stacks_count_for_the_caller_that_other_stacks_show() -> None:
    stacks = {"start_thread;filesort;rr_sequential": 2, "rr_sequential": 8}
    assert described(stacks) == ("sorting rows", 1.0)


def test_complete_stacks_count_for_what_they_show() -> None:
    stacks = {"start_thread;filesort;rr_sequential": 2, "start_thread;rr_sequential": 8}
    assert described(stacks) == ("scanning a whole table", 0.8)


def test_the_share_of_an_activity_includes_its_work_for_others() -> None:
    assert share_of(profile({"filesort;rr_sequential": 1, "filesort": 3}), TABLE_SCAN) == 0.25
