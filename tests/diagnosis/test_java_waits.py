"""Java waits are classified by their native methods and the kernel's wait channels."""

from __future__ import annotations

import pytest

from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.frames import Frame, managed_frame
from tests.diagnosis.scenario import SERVER, Scenario
from tests.diagnosis.stacks import java, java_native

SERVE = managed_frame("Shop.serve", "Shop.java", 7)


def states(channel: KernelState, *stack: Frame) -> set[ThreadState]:
    """Return the states of a thread that is always in one wait channel, with one stack."""
    scenario = Scenario().process({channel: 20}, **SERVER).wall_samples(30, *stack)
    return {piece.state for piece in scenario.diagnose().breakdown.slices}


@pytest.mark.parametrize(
    ("method", "channel"),
    [
        ("Net.accept", KernelState.OTHER),
        ("PlainSocketImpl.socketAccept", KernelState.POLL),
        ("Native.epollWait", KernelState.EVENTS),
        ("LinuxWatchService.poll", KernelState.POLL),
        ("Unlisted.nextEvent", KernelState.OTHER),
    ],
)
def test_a_thread_that_awaits_connections_or_events_is_idle(
    method: str, channel: KernelState
) -> None:
    assert states(channel, SERVE, java_native(method)) == {ThreadState.IDLE}


def test_accept_with_a_timeout_is_idle() -> None:
    stack = SERVE, java("ServerSocket.accept"), java_native("Net.poll")
    assert states(KernelState.POLL, *stack) == {ThreadState.IDLE}


def test_a_thread_that_is_blocked_on_a_monitor_waits_for_a_lock() -> None:
    assert states(KernelState.FUTEX, SERVE, java_native("synchronized")) == {ThreadState.LOCK}


def test_a_monitor_is_a_lock_also_for_a_thread_without_application_code() -> None:
    stack = java("Thread.run"), java("ThreadPoolExecutor.runWorker"), java_native("synchronized")
    assert states(KernelState.FUTEX, *stack) == {ThreadState.LOCK}


@pytest.mark.parametrize("method", ["synchronized", "FileDispatcherImpl.write0"])
def test_a_dump_does_not_overrule_the_kernel_about_an_idle_library_thread(method: str) -> None:
    stack = java("Thread.run"), java("Poller.run"), java_native(method)
    assert states(KernelState.EVENTS, *stack) == {ThreadState.IDLE}
