"""Lets ``benchmarks.slow_requests`` cause a stall in a node or a client by sending it a signal.

Python imports this module at startup because its directory is on PYTHONPATH. The signal for a stall
is SIGRTMIN plus its position in `STALLS`.
"""

import contextlib
import ctypes
import gc
import os
import signal
import socket
import struct
import sys
import threading
import time

STALL_SECONDS = 0.04
SO_ATTACH_FILTER = 26
SO_DETACH_FILTER = 27
BPF_RET = 6
# A classic BPF program with the single instruction "return 0", and its struct sock_fprog.
DROP_ALL_CODE = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RET, 0, 0, 0))
DROP_ALL_PROGRAM = struct.pack("HL", 1, ctypes.addressof(DROP_ALL_CODE))

live_objects = []


def patch_next_call(owner, name, replacement):
    """Route the next call of a function to ``replacement``, with the original as first argument."""
    original = getattr(owner, name)

    def once(*args):
        if getattr(owner, name) is not once:  # The caller has kept a reference to the patch.
            return original(*args)
        setattr(owner, name, original)
        return replacement(original, *args)

    if not hasattr(original, "is_patch"):
        once.is_patch = True
        setattr(owner, name, once)


def delayed(original, *args):
    result = original(*args)
    time.sleep(STALL_SECONDS)
    return result


def slow_disk():
    patch_next_call(os, "fdatasync", delayed)


def block():
    time.sleep(STALL_SECONDS)


def compute():
    end = time.thread_time() + STALL_SECONDS
    while time.thread_time() < end:
        pass


def collect_garbage():
    if not live_objects:
        live_objects.extend([] for _ in range(400_000))
    gc.collect()


def slow_apply():
    state_machine = sys.modules["kvtop.workload.node.state_machine"]
    patch_next_call(state_machine.StateMachine, "apply_command", delayed)


def set_on_connected_sockets(option, value):
    for descriptor in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with contextlib.suppress(OSError):
            connection = socket.socket(fileno=int(descriptor))
            with contextlib.suppress(OSError):
                connection.getpeername()
                connection.setsockopt(socket.SOL_SOCKET, option, value)
            connection.detach()


def drop_packets():
    set_on_connected_sockets(SO_ATTACH_FILTER, DROP_ALL_PROGRAM)
    threading.Timer(STALL_SECONDS, set_on_connected_sockets, (SO_DETACH_FILTER, 0)).start()


def hold_gil():
    threading.Thread(target=lambda: sum(range(700_000))).start()


def write_large_value():
    def put_large(put, clerk, key, value):
        return put(clerk, key, bytes(1536 << 10))

    patch_next_call(sys.modules["kvtop.workload.clerk.clerk"].Clerk, "put", put_large)


STALLS = (
    slow_disk,
    block,
    compute,
    collect_garbage,
    slow_apply,
    drop_packets,
    hold_gil,
    write_large_value,
)


def on_signal(number, frame):
    STALLS[number - signal.SIGRTMIN]()


# Only nodes and clients have an argument that enables tracing.
if any("trace" in argument for argument in sys.orig_argv):
    for offset in range(len(STALLS)):
        signal.signal(signal.SIGRTMIN + offset, on_signal)
