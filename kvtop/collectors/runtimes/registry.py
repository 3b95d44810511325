"""The runtimes that kvtop samples. A new one needs only a package (`interface`) and a line here."""

from __future__ import annotations

from kvtop.collectors.runtimes.hotspot.unwinder import JAVA
from kvtop.collectors.runtimes.interface import Runtime
from kvtop.collectors.runtimes.php.stack_reader import PHP
from kvtop.collectors.runtimes.python.reader import PYTHON
from kvtop.collectors.runtimes.ruby.stack_reader import RUBY
from kvtop.collectors.runtimes.v8.unwinder import NODE

RUNTIMES: tuple[Runtime, ...] = (
    PYTHON,
    NODE,
    JAVA,
    PHP,
    RUBY,
)
DRIVER = "runtimes"
"""The name under which a failure of the driver itself is reported."""
STATUS_NAMES = (*(runtime.name for runtime in RUNTIMES), DRIVER)
