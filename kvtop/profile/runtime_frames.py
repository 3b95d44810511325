"""Recognises frames that are no work of the program: its start, the event loop, idle CPUs."""

from __future__ import annotations

import re
from functools import lru_cache

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable

_PYTHON_FILES = re.compile(
    # Packages have folders of that name as well: redis/asyncio/.
    r"^(?!.*-packages/).*\basyncio/\w+\.py$|(^|/)(selectors\.py|threading\.py|concurrent/futures/\w+\.py"
    r"|(uvloop|trio|anyio|gevent|eventlet)/.*\.py|runpy\.py"
    r"|kvtop/workload/supervisor/traced\.py)$|^<frozen (runpy|importlib)"
    # Python 3.13 calls __init__ of a class from code without a file, Java's + calls by a handle.
    r"|^__init__$|/(LambdaForm|DirectMethodHandle)\$"
)
_NATIVE = re.compile(
    # What starts programs and threads in C and in Python.
    r"_start|__libc_start_\w+|(__)?clone3?|start_thread|thread_start|thread_run|pythread_wrapper"
    r"|Py_BytesMain|Py_Main|Py_RunMain|pymain_\w+|_PyRun_\w+|pyrun_\w+|run_mod|run_eval_code_obj"
    r"|PyEval_EvalCode|builtin_exec(_impl)?|main"
    # libuv and uvloop, the C part of asyncio.
    r"|uv_run|uv__(run|io_poll\w*|stream_io|read|work|run_\w+)|uvloop\.loop\..+"
    r"|task_step(_impl|_handle_result_impl)?|task_wakeup(_impl)?|TaskStepMethWrapper_call"
    r"|TaskWakeupMethWrapper_call|FutureIter_\w+|context_run|_asyncio_\w+"
    # Threads of C++ and Rust, and how Rust calls main. _M_run and __rust_begin_short_backtrace are
    # missing on purpose: compilers inline the thread's own code into them.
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
_NODE_FILES = "node:internal/timers", "node:internal/process/", "node:internal/m"
"""Files with timers, ticks and the loading of modules."""
_SUFFIX = re.compile(r"(@.*|\.(lto_priv|constprop|isra|part|cold)(\.\d+)?)+$")


@lru_cache(maxsize=8192)
def is_runtime_frame(frame: Frame) -> bool:
    """Whether the frame only starts threads or turns the event loop; ``main`` in C does not."""
    if frame.kind is FrameKind.MANAGED:
        return _PYTHON_FILES.search(frame.file) is not None
    if frame.kind is FrameKind.INTERPRETER:
        return True
    if frame.kind is not FrameKind.NATIVE:
        return False
    if frame.file.startswith(_NODE_FILES):
        return True
    symbol = _SUFFIX.sub("", frame.symbol)
    if symbol == "main":
        return "python" in frame.object
    return _NATIVE.fullmatch(symbol) is not None


ASLEEP_BEFORE = "[asleep since before the recording]"
"""The stack of a wait that began before the recording."""

# The names that perf top leaves out by default (tools/perf/util/symbol.c, symbol__is_idle),
# and what newer kernels call the same.
_IDLE = frozenset((
    "acpi_idle_do_entry", "acpi_processor_ffh_cstate_enter", "acpi_safe_halt", "arch_cpu_idle",
    "cpu_idle", "cpu_idle_poll", "cpu_startup_entry", "cpuidle_enter", "cpuidle_enter_state",
    "default_enter_idle", "default_idle", "do_idle", "idle_cpu", "intel_idle", "intel_idle_ibrs",
    "mwait_idle", "mwait_idle_with_hints", "native_safe_halt", "poll_idle", "ppc64_runlatch_off",
    "pseries_dedicated_idle_sleep", "psw_idle", "psw_idle_exit", "pv_native_safe_halt",
    "tdx_safe_halt",
))  # fmt: skip


def is_idle(table: StackTable, stack: int) -> bool:
    """Whether the kernel's idle loop ran; interrupts in it are work."""
    frames = table.frames(stack)
    return bool(frames) and table.frame(frames[-1]).symbol in _IDLE
