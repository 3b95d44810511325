"""Tests which functions of a library a headline and a row keep."""

from __future__ import annotations

import pytest

from kvtop.diagnosis.places import place_of
from tests.analysis.functions.test_compiled_libraries import one_sample
from tests.diagnosis.scenario import cpu_bound, rows
from tests.diagnosis.stacks import app, package

GET = "DB::Get DBImpl::GetImpl Version::Get TableCache::Get"
FILTER = "FilterBlockReader::GetOrReadFilterBlock FilterBlockReader::ReadFilterBlock"


@pytest.mark.parametrize(
    ("layers", "kept"),
    [
        (f"{GET} {FILTER} BlockFetcher::ReadContents File::Read", "Get ReadFilterBlock"),
        (f"{GET} {FILTER} Table::VerifyChecksum crc32c::Extend", "ReadFilterBlock Extend"),
        ("Iter::Seek DBIter::FindNextUserEntry MergeIter::Next", "Seek FindNextUserEntry"),
        ("DB::Put DBImpl::Write DBImpl::PreprocessWrite DBImpl::DelayWrite", "Put DelayWrite"),
        (GET, "Get Get"),
        ("Limiter::Wait Limiter::WaitN Limiter::wait", "Wait"),
    ],
)
def test_a_specific_function_inside_a_library_replaces_a_generic_one(
    layers: str, kept: str
) -> None:
    place = place_of(*one_sample("find " + " ".join(f"rocksdb::{f}" for f in layers.split())))

    assert [each.symbol.rpartition(":")[2] for each in place.functions] == ["find", *kept.split()]


@pytest.mark.parametrize("is_installed", [True, False], ids=["installed", "beside the program"])
def test_rows_leave_out_functions_that_only_pass_a_call_on(is_installed: bool) -> None:
    names = "Bottle.__call__", "Bottle.wsgi", "Bottle._handle", "wrapper"
    framework = [package(name, "bottle.py") if is_installed else app(name) for name in names]
    scenario = cpu_bound().cpu_samples(500, *framework, package("render", "jinja2/a.py"))
    scenario.cpu_samples(320, *framework, package("compile_query", "peewee.py"))
    scenario.cpu_samples(180, app("tidy"))

    text = " ".join(rows(scenario.first))
    assert "render" in text and "compile_query" in text and "Bottle" not in text


def test_a_snapshot_is_named_however_far_up_it_is() -> None:
    place = place_of(*one_sample("run_raft take_snapshot write_tree write_node encode_varint"))

    assert [each.symbol for each in place.functions] == [
        "take_snapshot",
        "write_node",
        "encode_varint",
    ]
