"""Runs the ``main`` function of a module so that perf can name its Python functions from the start.

``python -X perf_jit -m kvtop.workload.supervisor.traced kvtop.workload.node.main ARGS...``

Under -X perf or -X perf_jit, CPython writes function names to a file through a 64 KiB buffer. perf
cannot resolve a name that is still in the buffer, so a thread keeps flushing it.
"""

from __future__ import annotations

import ctypes
import importlib
import sys
import time
from contextlib import suppress

from kvtop.util.process import start_thread

_IMPORTED_FIRST = (
    *("traceback", "typing", "opcode", "logging", "pickle", "datetime", "asyncio"),
    *("google.protobuf.internal.decoder", "google.protobuf.descriptor_pool"),
    "google.protobuf.internal.builder",
)
"""Modules with deep import chains, each listed after its dependencies. A nested import takes 4 KiB
of stack and perf copies only 32 KiB, so importing them one by one avoids truncated stacks."""

_START_UP_SECONDS = 5.0
"""Most functions get their first call, and so their entry in the file, within this time."""
_START_UP_FLUSH_SECONDS = 0.05
_FLUSH_SECONDS = 0.5


def _flush_forever() -> None:
    fflush = ctypes.CDLL(None).fflush
    started = time.monotonic()
    while True:
        fflush(None)  # flushes all stdio streams
        is_starting = time.monotonic() - started < _START_UP_SECONDS
        time.sleep(_START_UP_FLUSH_SECONDS if is_starting else _FLUSH_SECONDS)


def main() -> int:
    """Run the module named by the first argument, and return its exit code."""
    if "perf" in sys._xoptions or "perf_jit" in sys._xoptions:
        start_thread("perf-map", _flush_forever)
        for name in _IMPORTED_FIRST:
            with suppress(ImportError):
                importlib.import_module(name)
    del sys.argv[0]
    code: int = importlib.import_module(sys.argv[0]).main()
    return code


if __name__ == "__main__":
    sys.exit(main())
