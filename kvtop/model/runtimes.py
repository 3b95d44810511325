"""The runtimes that kvtop samples.

A new one needs a package in `kvtop.runtimes`, and a line here and in `kvtop.runtimes.readers`.
"""

from __future__ import annotations

from typing import NamedTuple


class Runtime(NamedTuple):
    """A runtime that kvtop can read."""

    language: str
    """The `Frame.language` of its functions."""
    symbol: str
    """What the runtime exports in every version, and nothing else does."""
    name: str
    """The name of its status in recordings, and what its program is usually called: "node".

    A process is never recognized by this. It only decides whether a process that kvtop may not
    read is worth a message.
    """
    title: str
    """The language in messages: "JavaScript"."""
    event_loop: str = ""
    """The native function in which the main thread is whenever it runs no code of the language."""
    prefers_perf_map: bool = False
    """Whether a process that writes a perf map is left to perf."""
    is_single_threaded: bool = False
    """Whether only the main thread runs the language. Its reader is not asked about others."""
    shares_lock_futex: bool = False
    """Whether a thread uses one futex both for the interpreter lock and for other waits.

    Then an answer of `FrameListReader.is_interpreter_lock` holds only for the current wait.
    """


PYTHON = Runtime("python", symbol="Py_Initialize", name="python", title="Python")
NODE = Runtime(
    "javascript",
    symbol="node_module_register",
    name="node",
    title="JavaScript",
    event_loop="uv_run",
    prefers_perf_map=True,
)
JAVA = Runtime("java", symbol="gHotSpotVMStructs", name="java", title="Java")
PHP = Runtime("php", symbol="zend_execute", name="php", title="PHP", is_single_threaded=True)
RUBY = Runtime("ruby", symbol="ruby_init", name="ruby", title="Ruby", shares_lock_futex=True)

RUNTIMES = (PYTHON, NODE, JAVA, PHP, RUBY)
DRIVER = "runtimes"
"""The name under which a failure of the driver itself is reported."""
STATUS_NAMES = (*(runtime.name for runtime in RUNTIMES), DRIVER)
