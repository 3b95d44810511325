"""A planted performance bug: every applied value is checksummed byte by byte, in Python.

Python imports a module with this name at startup if its directory is on ``PYTHONPATH``:

    PYTHONPATH=examples/planted kvtop --value-size 2048

It affects only the nodes of kvtop's cluster. docs/guide.md shows how to find it.
"""

from __future__ import annotations

import sys
from typing import Any

if "kvtop.workload.node.main" in sys.orig_argv:
    from kvtop.workload.node import state_machine

    _apply = state_machine.StateMachine.apply_command

    def audit_checksum(value: bytes) -> int:
        """Compute a checksum that nothing uses."""
        total = 0
        for byte in value:
            total = (total * 31 + byte) & 0xFFFFFFFF
        return total

    def audited_apply(self: state_machine.StateMachine, command: Any) -> bytes:
        """Checksum a command's value, then apply the command."""
        audit_checksum(command.value)
        return _apply(self, command)

    state_machine.StateMachine.apply_command = audited_apply  # type: ignore[method-assign]
