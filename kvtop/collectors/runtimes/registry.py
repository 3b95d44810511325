"""The runtimes that kvtop samples.

A new one needs a package (`interface`), and a line here and in `readers`.
"""

from __future__ import annotations

from kvtop.collectors.runtimes.interface import Runtime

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
