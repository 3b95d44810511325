"""The table of functions of a stripped program that works in a system library."""

from __future__ import annotations

from kvtop.analysis.functions.tables import listed_functions
from tests.analysis.profiles import Profile, python

IN_ZLIB = "deflate libz.so.1", "[unknown 0x5a0] libz.so.1"


def shares(profile: Profile) -> dict[str, tuple[float, float]]:
    rows = listed_functions(profile.table, profile.merged.counts)
    return {row.symbol: (row.self_share, row.total_share) for row in rows}


def test_time_in_a_library_is_not_the_self_time_of_its_caller() -> None:
    profile = Profile()
    profile.add_perf(90, "send_body server", "[unknown 0x10] server", *IN_ZLIB)
    profile.add_perf(10, "send_body server", "[unknown 0x10] server")

    assert shares(profile) == {"deflate": (0.9, 0.9), "send_body": (0.1, 1.0)}


def test_the_total_of_a_library_function_includes_its_callees() -> None:
    profile = Profile()
    profile.add_perf(60, "[unknown 0x10] gzip", *IN_ZLIB)
    profile.add_perf(40, "[unknown 0x10] gzip", *IN_ZLIB, "crc32 libz.so.1")

    assert shares(profile) == {"deflate": (0.6, 1.0), "crc32": (0.4, 0.4)}


def test_code_without_any_named_caller_is_listed_as_its_object() -> None:
    profile = Profile()
    profile.add_perf(50, "[unknown 0x10] git")
    profile.add_perf(50, "[unknown 0x20] git")

    assert shares(profile) == {"[git]": (1.0, 1.0)}


def test_a_python_function_keeps_the_time_of_its_native_calls() -> None:
    profile = Profile()
    profile.add_perf(100, python("compress"), *IN_ZLIB)

    assert shares(profile) == {"compress": (1.0, 1.0)}
