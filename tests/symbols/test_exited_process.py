"""Addresses of a process that has exited."""

import sys

import pytest

from kvtop.linux.procfs import read_mappings
from kvtop.symbols.mappings import CodeMapping, ReportedMappings
from kvtop.symbols.objects import ObjectSymbols
from tests.collectors.helpers import processes


@pytest.mark.live
def test_an_address_is_still_found_in_a_mapping_that_perf_has_reported() -> None:
    with processes([sys.executable, "-uc", "print(); input()"]) as (program,):
        assert program.stdout is not None and program.stdout.readline()
        mapping = next(
            candidate for candidate in read_mappings(program.pid) if candidate.file.startswith("/")
        )
    reported, length = ReportedMappings(), mapping.end - mapping.start
    reported.add(mapping.file, CodeMapping(program.pid, mapping.start, length, mapping.offset))
    symbols = ObjectSymbols(mappings=reported)
    symbols.set_perf_version("6.12")

    code = symbols.code_at(program.pid, mapping.file, mapping.start + 8)

    assert (code.address, code.raw) == (mapping.offset + 8, False)
