"""The process that reads one object's DWARF, with no more rights than the target has.

It writes an empty list when it is ready. Then each line of its input is a list of link-time
addresses, and gets a list of answers. An answer is the list of the functions at an address, or a
string that says why they are unknown. Before the answers, it may write a mangled name, and read the
demangled one. A damaged file may also end or block it, which `kvtop.symbols.dwarf.reader` handles.
"""

from __future__ import annotations

import json
import resource
import signal
import struct
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from kvtop.linux.credentials import Credentials, drop_privileges
from kvtop.symbols.dwarf import channel, libdw, zstd_sections
from kvtop.symbols.dwarf.debug_info import DebugInfo, FunctionAtAddress
from kvtop.util.process import die_with_parent

_FIRST_TO_BE_KILLED = "1000"
"""As ``oom_score_adj``. If memory runs out, the kernel is to end this rather than the target."""
_ERRORS_OF_FILE = MemoryError, ValueError, LookupError, OverflowError, RecursionError, struct.error
"""What damaged or oversized debug information can raise."""
_debug_info = cache(DebugInfo)


def main() -> None:
    """Answer until the input ends. The argument has kvtop's PID, the open file, and the limits."""
    parent, descriptor, max_heap_bytes, credentials = json.loads(sys.argv[1])
    _load_libraries()
    _confine(Credentials(*credentials), max_heap_bytes)
    die_with_parent(parent, signal.SIGKILL)  # Last, because changing the user cancels it.
    channel.send([])
    while (addresses := channel.receive()) is not None:
        channel.send([_answer(descriptor, address) for address in addresses])


def _load_libraries() -> None:
    """Load them now, because the target's user may be unable to read a portable build's."""
    with suppress(libdw.DwarfError):  # The answers will say that.
        libdw.library()
    zstd_sections.library()


def _confine(credentials: Credentials, max_heap_bytes: int) -> None:
    # The soft limit is ignored: it may be kvtop's own budget for a small perf.data.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
    if hard_limit != resource.RLIM_INFINITY:
        max_heap_bytes = min(max_heap_bytes, hard_limit)
    resource.setrlimit(resource.RLIMIT_DATA, (max_heap_bytes, max_heap_bytes))
    with suppress(OSError), Path("/proc/self/oom_score_adj").open("r+") as adjustment:
        adjustment.write(_FIRST_TO_BE_KILLED)
    drop_privileges(credentials)


def _answer(descriptor: int, address: int) -> list[FunctionAtAddress] | str:
    try:
        return _debug_info(descriptor).functions_at(address)
    except libdw.DwarfError as error:
        return str(error)
    except _ERRORS_OF_FILE:
        raise
    except Exception as error:
        return f"kvtop failed to read them ({type(error).__name__}); please report this bug"
