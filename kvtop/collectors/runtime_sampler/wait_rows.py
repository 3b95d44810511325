"""Converts waits to and from the form in which they pass through the sampler process."""

from __future__ import annotations

from kvtop.collectors.proc.thread_state import MAX_NAME_LENGTH, PolledWait
from kvtop.collectors.runtime_sampler.protocol import WaitRow
from kvtop.model.events import KernelState, OnChild, OnFile, OnFutex, OnSocket, OnTimer, WaitObject
from kvtop.util.sanitize import safe_text


def encode_wait(wait: PolledWait) -> WaitRow:
    """Return a wait as plain values."""
    state, kind = wait.state.value, type(wait.waits_on).__name__
    match wait.waits_on:
        case OnFutex(number) | OnChild(number):
            return WaitRow(state, wait.is_certain, kind, number)
        case OnSocket(name) | OnFile(name):
            return WaitRow(state, wait.is_certain, kind, name)
        case OnTimer(seconds):
            return WaitRow(state, wait.is_certain, kind, seconds)
    return WaitRow(state, wait.is_certain)


def decode_wait(row: WaitRow) -> PolledWait:
    """Reverse `encode_wait`. Raises ValueError."""
    waits_on: WaitObject | None = None
    match row.kind:
        case "OnFutex":
            waits_on = OnFutex(int(row.value))
        case "OnChild":
            waits_on = OnChild(int(row.value))
        case "OnTimer":
            waits_on = OnTimer(float(row.value))
        case "OnSocket":
            waits_on = OnSocket(safe_text(str(row.value), MAX_NAME_LENGTH))
        case "OnFile":
            waits_on = OnFile(safe_text(str(row.value), MAX_NAME_LENGTH))
    return PolledWait(KernelState(row.state), waits_on, is_certain=row.is_certain)
