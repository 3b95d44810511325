"""The frames of PHP, Ruby and Java say what a blocked thread waits for."""

from __future__ import annotations

import pytest

from kvtop.analysis.wall_time.stack_traits import inspect_stack
from kvtop.analysis.wall_time.wait_classifier import waits_for_mutex
from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.frames import Frame, managed_frame
from tests.diagnosis.scenario import SERVER, Scenario


def php(name: str, file: str = "") -> Frame:
    return managed_frame(name, file, language="php")


def ruby(name: str, file: str = "") -> Frame:
    return managed_frame(name, file, language="ruby")


def java(name: str, package: str) -> Frame:
    return managed_frame(name, f"{package}/{name.partition('.')[0]}.java", language="java")


SCRIPT = php("<main>", "/srv/index.php"), php("Cart::save", "/srv/Cart.php")
PUMA = "/var/lib/gems/3.1.0/gems/puma-6.4.0/lib/puma"
POOL_THREAD = ruby("block in spawn_thread", f"{PUMA}/thread_pool.rb")
SHOP = ruby("Shop#call", "/srv/shop.rb")
REQUEST = POOL_THREAD, ruby("handle_request", f"{PUMA}/request.rb"), SHOP
CONDITION_WAIT = ruby("Thread::ConditionVariable#wait"), ruby("Thread::Mutex#sleep")
RUBY_THREAD_WAITS = [KernelState.FUTEX, KernelState.FUTEX_TIMED, KernelState.POLL]


def state_of(channel: KernelState, *stack: Frame, is_server: bool = True) -> ThreadState:
    """Return the state of a thread that is always in one call, with one stack.

    A server has a client that is waiting.
    """
    fields = SERVER | {"slow_clients": 1} if is_server else {}
    scenario = Scenario().process({}, **fields).waits(1.0, channel, *stack)
    slices = scenario.diagnose().breakdown.slices
    [state] = {piece.state for piece in slices if piece.stack is not None}
    return state


@pytest.mark.parametrize("call", ["PDOStatement::execute", "curl_exec", "mysqli_query"])
def test_php_that_polls_in_a_client_function_waits_for_a_response(call: str) -> None:
    assert state_of(KernelState.POLL, *SCRIPT, php(call)) is ThreadState.UPSTREAM


def test_a_sleep_in_a_php_server_delays_its_request() -> None:
    assert state_of(KernelState.SLEEP, *SCRIPT, php("usleep")) is ThreadState.SLEEP


def test_a_php_daemon_that_only_sleeps_is_idle() -> None:
    assert state_of(KernelState.SLEEP, *SCRIPT, php("sleep"), is_server=False) is ThreadState.IDLE


def test_a_java_worker_that_polls_the_programs_own_queue_is_idle() -> None:
    worker = java("Pool.run", "shop"), java("JobQueue.poll", "shop")
    parked = java("LockSupport.park", "java/util/concurrent/locks")
    assert state_of(KernelState.FUTEX, *worker, parked, is_server=False) is ThreadState.IDLE


def test_a_php_worker_that_awaits_a_job_from_redis_is_idle() -> None:
    assert state_of(KernelState.POLL, *SCRIPT, php("Redis::blPop")) is ThreadState.IDLE


@pytest.mark.parametrize("channel", RUBY_THREAD_WAITS)
def test_pumas_pool_without_requests_is_idle(channel: KernelState) -> None:
    assert state_of(channel, POOL_THREAD, *CONDITION_WAIT) is ThreadState.IDLE


def test_pumas_reactor_is_idle() -> None:
    stack = ruby("select_loop", f"{PUMA}/reactor.rb"), ruby("NIO::Selector#select")
    assert state_of(KernelState.EVENTS, *stack) is ThreadState.IDLE


@pytest.mark.parametrize("channel", RUBY_THREAD_WAITS)
@pytest.mark.parametrize(
    ("call", "state"),
    [
        ("Kernel#sleep", ThreadState.SLEEP),
        ("Thread::Mutex#synchronize", ThreadState.LOCK),
        ("Thread::Queue#pop", ThreadState.IDLE),
        ("Thread::SizedQueue#push", ThreadState.QUEUE),
    ],
)
def test_a_ruby_wait_is_known_by_its_method(
    call: str, state: ThreadState, channel: KernelState
) -> None:
    assert state_of(channel, *REQUEST, ruby(call)) is state


def test_ruby_that_waits_in_a_pool_waits_for_a_connection() -> None:
    checkout = ruby("checkout", "/gems/activerecord-7.1.0/lib/abstract/connection_pool.rb")
    state = state_of(KernelState.FUTEX_TIMED, *REQUEST, checkout, *CONDITION_WAIT)
    assert state is ThreadState.CONNECTION


@pytest.mark.parametrize(
    ("caller", "state"),
    [
        (java("Thread.run", "java/lang"), ThreadState.IDLE),
        (java("HttpServlet.service", "jakarta/servlet/http"), ThreadState.SLEEP),
    ],
)
def test_a_java_lambda_that_sleeps_is_judged_by_its_real_caller(
    caller: Frame, state: ThreadState
) -> None:
    stack = (
        caller,
        java("Shop$$Lambda$1.run", "com/acme"),
        java("Shop.lambda$main$0", "com/acme"),
        java("Thread.sleep", "java/lang"),
    )
    assert state_of(KernelState.FUTEX_TIMED, *stack) is state


def test_a_lasting_wait_for_a_ruby_mutex_is_no_wait_for_work() -> None:
    stack = inspect_stack([SHOP, ruby("Thread::Mutex#synchronize")], lambda frame: None)
    assert waits_for_mutex(stack)
