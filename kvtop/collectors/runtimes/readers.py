"""The reader of each runtime in the `registry`. Only the sampler process has to import them."""

from __future__ import annotations

from kvtop.collectors.runtimes.hotspot import unwinder as hotspot
from kvtop.collectors.runtimes.interface import Attach, Runtime
from kvtop.collectors.runtimes.php import stack_reader as php
from kvtop.collectors.runtimes.python import reader as python
from kvtop.collectors.runtimes.registry import JAVA, NODE, PHP, PYTHON, RUBY
from kvtop.collectors.runtimes.ruby import stack_reader as ruby
from kvtop.collectors.runtimes.v8 import unwinder as v8

ATTACH_BY_RUNTIME: dict[Runtime, Attach] = {
    PYTHON: python.attach,
    NODE: v8.attach,
    JAVA: hotspot.attach,
    PHP: php.attach,
    RUBY: ruby.attach,
}
