"""The worker process of `kvtop.util.demangler`. The kernel kills it if a name takes too long.

Standard input is a socket. Each message is ``[symbol, is_rust]`` in JSON. The reply is the CPU time
in seconds, a space, and the name, which is empty if the symbol is invalid or the name too long.
"""

from __future__ import annotations

import ctypes
import json
import resource
import signal
import socket
import sys
import time
from contextlib import suppress
from functools import cache

from multi_demangle import demangle_symbol

from kvtop.linux.credentials import NOBODY, drop_privileges

_MAX_CPU_SECONDS_PER_NAME = 0.05
"""CPU time limit for demangling one symbol. A real symbol takes only 0.05 ms, but the limit must be
well above a timer tick, which lasts up to 10 ms.
"""
_MAX_HEAP_BYTES = 64 << 20
_MAX_QUESTION_BYTES = 1 << 16
_RUST_ERRORS = "{invalid syntax}", "{recursion limit reached}"
"""Error markers that the Rust demangler puts in its output instead of failing."""
_libc = ctypes.CDLL(None)


def main() -> None:
    """Serve demangling requests until the socket closes. argv[1] is the reply size limit."""
    max_reply_bytes = int(sys.argv[1])
    connection = socket.socket(fileno=sys.stdin.fileno())
    _confine()
    while question := connection.recv(_MAX_QUESTION_BYTES):
        symbol, is_rust = json.loads(question)
        began_at = time.thread_time()
        signal.setitimer(signal.ITIMER_PROF, _MAX_CPU_SECONDS_PER_NAME)
        name = _demangle_rust(symbol) if is_rust else _demangle_cxx(symbol)
        signal.setitimer(signal.ITIMER_PROF, 0)
        seconds = b"%f " % (time.thread_time() - began_at)
        connection.send(seconds + name if len(seconds + name) <= max_reply_bytes else seconds)


def _confine() -> None:
    # Load it first, because another user may be unable to read a portable build's library.
    _cxx_runtime()
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    with suppress(ValueError):  # The limit is lower already.
        resource.setrlimit(resource.RLIMIT_DATA, (_MAX_HEAP_BYTES, _MAX_HEAP_BYTES))
    with suppress(OSError):  # The root of a user namespace may have no other user to become.
        drop_privileges(NOBODY)


def _demangle_rust(symbol: str) -> bytes:
    name: str = demangle_symbol(symbol) if symbol.isascii() else symbol
    is_valid = name != symbol and not any(error in name for error in _RUST_ERRORS)
    return name.encode() if is_valid else b""


def _demangle_cxx(symbol: str) -> bytes:
    library = _cxx_runtime()
    if library is None or "\0" in symbol:
        return b""
    pointer = library.__cxa_demangle(symbol.encode(errors="replace"), None, None, None)
    if not pointer:
        return b""
    name = ctypes.string_at(pointer)
    _libc.free(ctypes.c_void_p(pointer))
    return name


@cache
def _cxx_runtime() -> ctypes.CDLL | None:
    for name in ("libstdc++.so.6", "libc++abi.so.1"):
        try:
            library = ctypes.CDLL(name)
            library.__cxa_demangle.restype = ctypes.c_void_p
        except OSError, AttributeError:
            continue
        library.__cxa_demangle.argtypes = [ctypes.c_char_p] + [ctypes.c_void_p] * 3
        return library
    return None
