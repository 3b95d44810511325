"""Lets ``benchmarks.slow_requests --cost`` switch request tracing off and on with signals.

Python imports this module at startup because its directory is on PYTHONPATH. SIGRTMIN disables
tracing in a node or a client, and SIGRTMIN + 1 enables it again.
"""

import asyncio
import gc
import os
import signal
import sys
from functools import cache

DISABLE = signal.SIGRTMIN
ENABLE = signal.SIGRTMIN + 1
TRACING_ATTRIBUTES = {"KvServer": "_batch_tracer", "Persister": "_tracer", "Load": "slowest"}
"""The attribute of each class that is None when tracing is disabled."""


@cache
def find_switches():
    """Return the object, the attribute, and its enabled and disabled values, for each switch."""
    instances = {
        type(instance).__name__: instance
        for instance in gc.get_objects()
        if str(type(instance).__module__).startswith("kvtop.workload")
    }
    switches = [
        (instances[name], attribute, getattr(instances[name], attribute), None)
        for name, attribute in TRACING_ATTRIBUTES.items()
        if name in instances
    ]
    tracer = instances["Tracer"]
    switches.append((tracer, "tick", tracer.tick, lambda *_: None))
    switches.append((gc, "callbacks", gc.callbacks[:], []))
    return switches


def set_tracing(enabled):
    for owner, attribute, enabled_value, disabled_value in find_switches():
        value = enabled_value if enabled else disabled_value
        if owner is gc:
            gc.callbacks[:] = value  # The interpreter keeps its own reference to this list.
        else:
            setattr(owner, attribute, value)


def on_signal(number, frame):
    try:
        find_switches()
    except BaseException:
        os._exit(1)  # Failing loudly is better than measuring nothing.
    asyncio.get_running_loop().call_soon(set_tracing, number == ENABLE)


# Only nodes and clients have an argument that enables tracing.
if any("trace" in argument for argument in sys.orig_argv):
    signal.signal(DISABLE, on_signal)
    signal.signal(ENABLE, on_signal)
