"""The runtimes that kvtop samples.

A new one needs a package in `kvtop.runtimes`, and a line here and in `kvtop.runtimes.readers`.
"""

from __future__ import annotations

from typing import NamedTuple


class Runtime(NamedTuple):
    """A language runtime, such as CPython, whose stacks kvtop can read from process memory."""

    language: str
    """The `Frame.language` of the runtime's functions."""
    symbol: str
    """A symbol that identifies the runtime: every version exports it, and nothing else does."""
    name: str
    """The runtime's usual program name, such as "node". Recordings store the sampler's status for
    the runtime under this name.

    Runtimes are detected by `symbol`. The name serves as a guess only when kvtop lacks permission
    to read a process, so that it can warn about it.
    """
    title: str
    event_loop: str = ""
    """The native function shown for the main thread when it runs no script code, such as
    ``uv_run``."""
    is_unwound: bool = False
    """Whether the runtime's frames are on the native stack. Sampling such a runtime always needs
    the sampler's helper process."""
    prefers_perf_map: bool = False
    """Whether to skip the runtime sampler and rely on perf if the process writes a perf map."""
    is_single_threaded: bool = False
    """Whether only the main thread runs the language's code, so that other threads are not read."""
    shares_lock_futex: bool = False
    """Whether a thread uses the same futex for the interpreter lock and for other waits.

    If so, the result of `FrameListReader.is_interpreter_lock` is valid only for the current wait.
    """


PYTHON = Runtime("python", symbol="Py_Initialize", name="python", title="Python")
NODE = Runtime(
    "javascript",
    symbol="node_module_register",
    name="node",
    title="JavaScript",
    event_loop="uv_run",
    is_unwound=True,
    prefers_perf_map=True,
)
JAVA = Runtime("java", symbol="gHotSpotVMStructs", name="java", title="Java", is_unwound=True)
PHP = Runtime("php", symbol="zend_execute", name="php", title="PHP", is_single_threaded=True)
RUBY = Runtime("ruby", symbol="ruby_init", name="ruby", title="Ruby", shares_lock_futex=True)

RUNTIMES = (PYTHON, NODE, JAVA, PHP, RUBY)
DRIVER = "runtimes"
"""The collector name under which failures common to all runtime samplers are reported."""
STATUS_NAMES = (*(runtime.name for runtime in RUNTIMES), DRIVER)
