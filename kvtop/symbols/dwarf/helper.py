"""The helper process that reads one object's DWARF, with no more rights than the target has.

It writes an empty list when it is ready. Then each line of its input is a list of link-time
addresses, and gets a list of answers. An answer lists the functions at an address, or is a string
that says why they are unknown. Before answering, the helper may write a mangled name and read back
the demangled name. A damaged file may crash or hang the helper, which `kvtop.symbols.dwarf.reader`
handles.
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
"""The ``oom_score_adj`` that makes the OOM killer choose this helper rather than the target."""
_ERRORS_OF_FILE = MemoryError, ValueError, LookupError, OverflowError, RecursionError, struct.error
"""The exceptions that damaged or oversized debug information can cause."""
_debug_info = cache(DebugInfo)


def main() -> None:
    """Answer address lookups until EOF.

    ``argv[1]`` is JSON: the parent's PID, the file descriptor, the heap limit, the credentials, and
    whether libdw may open the .dwo and dwz files that the file names.
    """
    parent, descriptor, max_heap_bytes, credentials, may_open_files = json.loads(sys.argv[1])
    _load_libraries()
    _confine(Credentials(*credentials), max_heap_bytes)
    die_with_parent(parent, signal.SIGKILL)  # Changing the user would cancel this.
    if not may_open_files:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
    channel.send([])
    while (addresses := channel.receive()) is not None:
        channel.send([_answer(descriptor, address) for address in addresses])


def _load_libraries() -> None:
    """Load libdw and libzstd before dropping privileges.

    The target's user may be unable to read bundled copies.
    """
    with suppress(libdw.DwarfError):  # Each answer will report the error.
        libdw.library()
    zstd_sections.library()


def _confine(credentials: Credentials, max_heap_bytes: int) -> None:
    # The soft limit is ignored: it may be kvtop's own budget for a small perf.data.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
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
