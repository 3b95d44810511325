"""Large blocks go back to the kernel when they are freed."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import os
from kvtop.linux.allocator import return_freed_memory
from kvtop.linux.procfs import read_stat
return_freed_memory()
before = read_stat(os.getpid()).rss
for megabytes in 20, 19:
    len(b"x" * (megabytes << 20))
print(read_stat(os.getpid()).rss - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_a_large_block_does_not_make_malloc_keep_the_next_one() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", PROGRAM])) < 5 << 20
