"""Python, as CPython runs it, and as Cython and mypyc compile it."""

from __future__ import annotations

from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.languages.language import (
    CHILD_WAITS,
    CLIENTS,
    CONDITION_WAITS,
    POLL_WAITS,
    SOCKET_WAITS,
    Advice,
    Compiler,
    Functions,
    Language,
    NativeSide,
    RuntimeWork,
    Waits,
    functions,
)

PYTHON_FILE = r"(?:[^()<>]*\.pyx?|<(?:frozen [\w. ]+|string|stdin|ipython-input[^<>]*|__\w+__)>)"
"""A regex for ``co_filename``: a path, or a placeholder such as ``<string>``."""
TEMPLATE_CODE = functions(
    r"(root|block_\w+|macro|loop|t_\d+)(\..*)?",
    in_file=r"^<template>$|\.(?!(py\w*|wsgi|f?cgi|tac|ipynb)$)[a-z]\w*$",
)
"""Matches the functions that Jinja compiles a template to. They have the template's path, but the
line numbers of the generated Python code."""
EXTENSION_MODULE = r".*\.(cpython-[\w-]+|abi3)\.so"
COMPILED_NAME = r"\w+(\.[\w<>]+)+( \[.*\])?|[\w<>]+ \[mypyc.*\]"
"""Matches the dotted names decoded from Cython and mypyc symbols. Ordinary C names have no dots."""
IMPORT_MACHINERY = functions(in_file="^<frozen importlib")

_PACKAGES = r"/(site|dist)-packages/"
_LIBRARY = rf"{_PACKAGES}|/lib(64)?/python3?[\d.]*/|python\d+\.zip/|^<(?!stdin|console|\w+-input)"
_LAUNCHERS = functions("<module>", r"/bin/[^/.]+$")
_STARTUP = (
    # Only the standard library's asyncio: packages have such directories too (redis/asyncio/).
    r"^(?!.*-packages/).*\basyncio/\w+\.py$|(^|/)(selectors\.py|threading\.py"
    r"|concurrent/futures/\w+\.py|(uvloop|trio|anyio|gevent|eventlet)/.*\.py|runpy\.py)$"
    r"|^<frozen (runpy|importlib)"
    r"|^__init__$"  # The shim through which Python 3.13 calls __init__.
)
_EVENT_LOOPS = functions(r"(.*\.)?(run_forever|run_until_complete|_run_once)|Runner\.run", _LIBRARY)
_THREAD_LOOPS = functions(
    r"(.*\.)?(serve_forever|process_request_thread|_bootstrap(_inner)?|_worker)", _LIBRARY
)
_WORKERS = functions(in_file=r"-packages/.*(worker|consumer)s?[/.]")
_QUEUE_WORKERS = functions(in_file=r"-packages/(?!gunicorn/|uvicorn/).*(worker|consumer)s?[/.]")
"""The worker functions of job queues, which mark a thread without application code as idle.
Gunicorn's and Uvicorn's workers are excluded: they may be serving a request in an application that
is installed as a package, and so looks like library code.
"""
_WSGI_HANDLERS = (
    functions(r"(.*\.)?(execute|respond|handle_request)", r"/(waitress|cheroot|gunicorn)/")
    # uWSGI and mod_wsgi have no frames, so only the framework shows the request.
    | functions(r"(.*\.)?(get_response|wsgi_app|invoke_request)", r"/(django|flask|pyramid)/")
)


def _stdlib(modules: str, names: str = r".*") -> Functions:
    """Match functions in these standard library modules, but not in same-named package files."""
    return functions(rf"(.*\.)?({names})", rf"^(?!.*-packages/)(.*/)?({modules})\.py$")


PYTHON = Language(
    name="python",
    title="Python",
    is_managed=True,
    has_gil=True,
    hides_builtins=True,
    source_files=rf"^{PYTHON_FILE}$",
    symbols=functions(COMPILED_NAME, in_object=EXTENSION_MODULE)
    | functions(r"([\w<>]+\.)*<\w+>( \[.*\])?|[\w<>.]+ \[mypyc.*\]"),
    library=functions(in_file=_LIBRARY),
    packages=functions(in_file=_PACKAGES),
    package_name=r".*/(?:site|dist)-packages/([^/.]+)",
    library_root=r".*/(?:(?:site|dist)-packages|lib(?:64)?/python3[\d.]*t?)/",
    qualifier=r"/(?:(?:site|dist)-packages|python3[\d.]*)/(?!(?:site|dist)-packages)([^/.]+)",
    hosts=r"gunicorn|uvicorn|hypercorn|daphne|granian|waitress|flask|django|fastapi(_cli)?|celery"
    r"|rq|huey|dramatiq|arq|_?pytest|nose2?|coverage|debugpy|IPython|ipykernel\w*"
    r"|streamlit|locust|scrapy|ddtrace|newrelic|opentelemetry",
    launchers=_LAUNCHERS,
    argument_parsers="click|typer|rich(_click)?|cloup|cleo|fire|cyclopts|absl",
    main_loaders=functions("_run_code", r"^<frozen runpy>|/runpy\.py$"),
    imports=IMPORT_MACHINERY,
    runtime=_LAUNCHERS,
    startup=functions(in_file=_STARTUP),
    entry_points=functions(r"(.*\.)?<(module|locals)>"),
    anonymous=functions(r"(.*\.)?<(lambda\d*|genexpr|listcomp|setcomp|dictcomp)>( \[.*\])?"),
    thread_starts=_stdlib("threading|thread"),
    dispatchers=_EVENT_LOOPS | _THREAD_LOOPS,
    event_loops=_EVENT_LOOPS
    | functions(in_file=r"/(gevent/(baseserver|pywsgi)|eventlet/greenthread)\.py$"),
    waits=Waits(
        blocking_calls={
            functions("sleep", _STARTUP) | _stdlib("sched"): (KernelState.SLEEP,),
            functions(r"EpollSelector\.select"): (KernelState.EVENTS,),
            _stdlib("threading|thread|queue") | _stdlib("synchronize", "wait"): CONDITION_WAITS,
            _stdlib("socket|ssl|client"): SOCKET_WAITS,
            _stdlib("selectors"): (
                KernelState.EVENTS,
                KernelState.POLL,
                KernelState.PEER,
                KernelState.CHILD,
            ),
            _stdlib("subprocess"): CHILD_WAITS,
            _stdlib("connection"): (*POLL_WAITS, KernelState.PIPE),
        },
        # sched, APScheduler and Celery beat sleep until the next job is due.
        job_waits=functions(in_file=r"/(ap)?sched\w*[/.]|/beat\.py"),
        final_job_waits=_stdlib("queues?", "get")
        | _stdlib("queue", "join")
        | _stdlib("threading", "join|_shutdown|_wait_for_tstate_lock")
        | _stdlib("connection", "wait|accept")
        | _stdlib("socket", "accept")
        | _stdlib("process", "join")
        | _stdlib("pool", "get|next|wait")
        | _stdlib("_base", "result|wait|as_completed"),
        idle_threads=_QUEUE_WORKERS,
        workers=_WORKERS,
        request_handlers=_WSGI_HANDLERS,
        queue_puts=functions(r".*Queue\.put", "multiproc"),
        clients=CLIENTS
        | functions(in_file=r"/(asyncpg|psycopg\w*|httpx|httpcore|requests|urllib3)/"),
        delegation=r"to_thread|run_in_(threadpool|executor)|run_sync|SyncToAsync|^Future\.result"
        r"|\[job .*executor\]",
        queued_jobs=r"\[job queued|Limiter\.acquire",
        job_runners=functions(r"(_WorkItem|WorkerThread)\.run"),
        results=r"(^|>)(Future\.result|as_completed|ApplyResult\.wait|IMapIterator\.next)>"
        r"|^wait>Event\.wait|(^|>)Queue\.join>Condition\.wait",
        joins=r"(^|>)Thread\.join(>|$)",
        without_task=r">(_?worker>SimpleQueue\.get|_worker$|_process_worker>Queue\.get"
        r"|Pool\._handle_\w+|_ExecutorManagerThread\.run|Queue\._feed)",
        task_states={
            # SQLAlchemy runs its pool in a greenlet, whose frames are not visible.
            r"wait_for_\w*connection|greenlet_spawn>wait_for": ThreadState.CONNECTION,
            r"(Lock|Semaphore|Limiter)\.acquire": ThreadState.LOCK,
            r"Queue\.put": ThreadState.QUEUE,
            r"drain(_helper)?$": ThreadState.OUTPUT,
            r"Process\.(wait|communicate)": ThreadState.CHILD,
        },
        stream_reads="StreamReader",
    ),
    native=NativeSide(
        name="CPython",
        objects=r"(lib)?python[\w.+-]*",
        extension_modules=EXTENSION_MODULE,
        interprets=True,
        bytecode_loop=r"_?PyEval_EvalFrame.*",
        startup=r"thread_run|pythread_wrapper|Py_BytesMain|Py_Main|Py_RunMain|pymain_\w+|_PyRun_\w+"
        r"|pyrun_\w+|run_mod|run_eval_code_obj|PyEval_EvalCode|builtin_exec(_impl)?"
        # uvloop and the C part of asyncio
        r"|uvloop\.loop\..+|task_step(_impl|_handle_result_impl)?|task_wakeup(_impl)?"
        r"|Task(Step|Wakeup)MethWrapper_call|FutureIter_\w+|context_run|_asyncio_\w+",
        compiler=Compiler(
            "compiling Python code",
            r"Py_CompileString\w*|_PyAST_Compile|_PyPegen_\w+",
        ),
        work={
            RuntimeWork.COLLECTING_GARBAGE: r"gc_\w+|_?PyGC_Collect\w*"
            r"|visit_(decref|reachable|move)"
            r"|deduce_unreachable|\w+_traverse",
            RuntimeWork.GENERATING_JSON: r"encoder_listencode_\w+",
            RuntimeWork.MATCHING_REGEXES: r"sre_ucs.*",
            RuntimeWork.PARSING_JSON: r"scan_once_unicode",
        },
    ),
    advice=Advice(
        busy_polling="wait on an Event or a Queue, or use a timeout above zero",
        finding_leaks="run it under memray, whose --leaks report shows what is never freed",
    ),
)
