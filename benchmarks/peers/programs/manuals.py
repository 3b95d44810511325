"""Renders manuals for argv[1] seconds, and then prints the CPU seconds that it has used.

It has many different stacks, as a real program does, which is what makes profiling expensive.
"""

import argparse
import inspect
import pydoc
import sys
import time


def render_manual() -> str:
    return pydoc.render_doc(argparse) + inspect.getsource(argparse.HelpFormatter.format_help)


deadline = time.monotonic() + float(sys.argv[1])
while time.monotonic() < deadline:
    render_manual()
print("own CPU time:", time.process_time())
