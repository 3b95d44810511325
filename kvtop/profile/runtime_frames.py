"""Recognizes frames that do no application work: startup code, event loops and idle CPUs."""

from __future__ import annotations

import re
from functools import lru_cache

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.labels import strip_arguments
from kvtop.profile.stacks import StackTable

COLLECTOR_THREADS = re.compile(r"GC |G1 |VM Thread|ZGC|ZWorker|Shenandoah|\.NET GC")
"""The names of garbage collectors' threads."""

_MANAGED_RUNTIME_FILE = re.compile(
    # Only the standard library's asyncio: packages have such directories too (redis/asyncio/).
    r"^(?!.*-packages/).*\basyncio/\w+\.py$|(^|/)(selectors\.py|threading\.py|concurrent/futures/\w+\.py"
    r"|(uvloop|trio|anyio|gevent|eventlet)/.*\.py|runpy\.py"
    r"|kvtop/workload/supervisor/traced\.py)$|^<frozen (runpy|importlib)"
    # The shim through which Python 3.13 calls __init__, and Java's method handles.
    r"|^__init__$|/(LambdaForm|DirectMethodHandle)\$"
)
_NATIVE_RUNTIME_FUNCTION = re.compile(
    # Process and thread startup in libc and CPython.
    r"_start|__libc_start_\w+|(__)?clone3?|start_thread|thread_start|thread_run|pythread_wrapper"
    r"|__start_?context|make_fcontext"
    r"|Py_BytesMain|Py_Main|Py_RunMain|pymain_\w+|_PyRun_\w+|pyrun_\w+|run_mod|run_eval_code_obj"
    r"|PyEval_EvalCode|builtin_exec(_impl)?|main"
    # libuv, uvloop and the C part of asyncio.
    r"|uv_run|uv__(run|io_poll\w*|stream_io|read|work|run_\w+)|uvloop\.loop\..+"
    r"|task_step(_impl|_handle_result_impl)?|task_wakeup(_impl)?|TaskStepMethWrapper_call"
    r"|TaskWakeupMethWrapper_call|FutureIter_\w+|context_run|_asyncio_\w+"
    # Thread startup in C++ and Rust. _M_run and __rust_begin_short_backtrace are deliberately
    # missing, because compilers inline the thread's application code into them.
    r"|(void )?std::(thread::_Invoker|__invoke).*|execute_native_thread_routine"
    r"|<?std::sys::.*::thread_start|std::rt::lang_start.*"
    r"|core::ops::function::FnOnce::call_once.*|std::panicking::(try|catch_unwind).*"
    # Go, Node.js and the JVM.
    r"|runtime\.(goexit|main|mstart[01]?)(\.abi0)?"
    r"|node::(Start|SpinEventLoop\w*|NodeMainInstance::Run|Environment::Run\w+)|v8::Function::Call"
    r"|v8::internal::(Execution::Call|\(anonymous namespace\)::Invoke)|Builtins_JSEntry"
    r"|(Thread)?JavaMain|jni_(CallStaticVoidMethod|invoke_static)|JavaCalls::\w+|thread_native_entry"
    r"|Thread::call_run|JavaThread::(run|thread_main_inner)|thread_entry"
)
_NODEJS_RUNTIME_FILES = "node:internal/timers", "node:internal/process/", "node:internal/m"
"""Path prefixes of the timers, the tick queue and the module loader."""
_SUFFIX = re.compile(r"(@.*|\.(lto_priv|constprop|isra|part|cold)(\.\d+)?)+$")


@lru_cache(maxsize=8192)
def is_runtime_frame(frame: Frame) -> bool:
    """Return whether a frame only starts a process or thread, or drives an event loop.

    A C program's ``main`` is application code, except in CPython itself.
    """
    if frame.kind is FrameKind.MANAGED:
        return _MANAGED_RUNTIME_FILE.search(frame.file) is not None
    if frame.kind is FrameKind.INTERPRETER:
        return True
    if frame.kind is not FrameKind.NATIVE:
        return False
    if frame.file.startswith(_NODEJS_RUNTIME_FILES):
        return True
    symbol = _SUFFIX.sub("", frame.symbol)
    if symbol == "main":
        return "python" in frame.object
    return _NATIVE_RUNTIME_FUNCTION.fullmatch(symbol) is not None


_CALL_ADAPTER = re.compile(
    r"std::(__\d::)?((move_only_)?function::operator ?\(\)|_Function_handler::_M_invoke"
    r"|(_Bind(_result|_front)?|__bind|_Mem_fn(_base)?|reference_wrapper|__function::\w+)"
    r"::(operator ?\(\)|__call\w*|_S_call)|_*invoke\w*|thread::_Invoker::.*)"
)


@lru_cache(maxsize=8192)
def is_call_adapter(frame: Frame) -> bool:
    """Return whether a frame only forwards a call in C++, like std::function and std::bind."""
    if "std::" not in frame.symbol:
        return False
    return _CALL_ADAPTER.fullmatch(strip_arguments(frame.symbol)) is not None


# The functions that perf top hides by default (tools/perf/util/symbol.c, symbol__is_idle),
# and their names in newer kernels.
_IDLE_FUNCTIONS = frozenset((
    "acpi_idle_do_entry", "acpi_processor_ffh_cstate_enter", "acpi_safe_halt", "arch_cpu_idle",
    "cpu_idle", "cpu_idle_poll", "cpu_startup_entry", "cpuidle_enter", "cpuidle_enter_state",
    "default_enter_idle", "default_idle", "do_idle", "idle_cpu", "intel_idle", "intel_idle_ibrs",
    "mwait_idle", "mwait_idle_with_hints", "native_safe_halt", "poll_idle", "ppc64_runlatch_off",
    "pseries_dedicated_idle_sleep", "psw_idle", "psw_idle_exit", "pv_native_safe_halt",
    "tdx_safe_halt",
))  # fmt: skip


def is_idle(table: StackTable, stack: int) -> bool:
    """Return whether a sample hit the kernel's idle loop. Interrupts during it count as work."""
    frames = table.frames(stack)
    return bool(frames) and table.frame(frames[-1]).symbol in _IDLE_FUNCTIONS
