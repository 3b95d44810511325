"""Freed memory goes back to the kernel."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.live

PROGRAM = """
import os, time
from kvtop.linux.allocator import returning_freed_memory
from kvtop.linux.procfs import read_stat
with returning_freed_memory(interval=0.01):
    before = read_stat(os.getpid()).rss
    blocks = [b"x" * size for size in 3000 * [10_000]]
    del blocks[:-1]
    while read_stat(os.getpid()).rss > before + (10 << 20):
        time.sleep(0.01)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_free_pages_below_a_block_in_use_are_returned() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)


HEAPS_BESIDE_A_TARGET = """
import ctypes
from kvtop.cli.main import _beside_a_target
with _beside_a_target():
    ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_the_first_threads_of_a_run_get_no_heap_of_their_own() -> None:
    command = [sys.executable, "-c", HEAPS_BESIDE_A_TARGET]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT).count(b"Arena ") == 1
