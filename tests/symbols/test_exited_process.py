"""Addresses of a process that has exited."""

import sys

import pytest

from kvtop.linux.procfs import read_mappings
from kvtop.symbols.objects import offset_in_file
from tests.collectors.helpers import processes


@pytest.mark.live
def test_an_address_is_still_found_in_a_file_that_was_looked_up_before() -> None:
    with processes([sys.executable, "-uc", "print(); input()"]) as (program,):
        assert program.stdout is not None and program.stdout.readline()
        mapping = next(each for each in read_mappings(program.pid) if each.file.startswith("/"))
        offset_in_file(program.pid, mapping.file, mapping.start)

    assert offset_in_file(program.pid, mapping.file, mapping.start + 8) == mapping.offset + 8
