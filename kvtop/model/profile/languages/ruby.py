"""Ruby, as CRuby runs it. A frame is ``Class#method`` or a label, and methods in C have no file."""

from __future__ import annotations

from kvtop.model.events import KernelState
from kvtop.model.profile.languages.language import (
    CHILD_WAITS,
    CLIENTS,
    CONDITION_WAITS,
    FILE_WAITS,
    LOCK_WAITS,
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

_CORE = "^$|^<internal:"
_GENERATED = functions(in_file=r"^\(eval\)$")
"""Methods that are defined by evaluating a string, as Sinatra and Psych do. Before Ruby 3.3, their
file is just ``(eval)``.
"""
_GEMS = functions(in_file=r"/gems/[^/]+-[\da-f][^/]*/|/(vendor|site)_ruby/")
_TOP_LEVEL = r"<main>|<top \(required\)>"
_LAUNCHERS = functions(_TOP_LEVEL, r"/bin/[^/.]+$")
_STANDARD_LIBRARY = functions(in_file=r"/lib(64)?/([\w-]+/)?ruby/\d|^/usr/share/ruby/")


def _core(methods: str, owners: str = ".*") -> Functions:
    return functions(rf"((Thread::)?({owners})[#.])?({methods})", _CORE)


_SIGNAL_WATCH = KernelState.POLL, KernelState.EVENTS
"""The extra kernel states in which a waiting Ruby thread can be. One waiting thread per process
also watches for signals, and so blocks in ppoll.
"""
_SLEEPS = _core("sleep", "Kernel")
_CONDITION_WAITS = _core("sleep|wait|wait_for_cond", "Mutex|ConditionVariable|Monitor")
_JOB_WAITS = _core("pop|shift|deq|join|value", "Queue|SizedQueue|Thread")
_QUEUE_PUTS = _core("push|<<|enq", "SizedQueue")

RUBY = Language(
    name="ruby",
    title="Ruby",
    is_managed=True,
    has_gil=True,
    source_files=r"\.(rb|ru|rake|erb)$|^<internal:",
    library=_GEMS | _STANDARD_LIBRARY | _GENERATED | functions(in_file=_CORE),
    packages=_GEMS,
    package_name=r".*/gems/([^/]+?)-[\da-f][\w.]*(?:-[\w-]*linux[\w-]*)?/",
    # The rest of the path is what a program passes to require.
    library_root=r".*/(?:gems/[^/]+-[\da-f][^/]*/lib|gems(?=/[^/]+-[\da-f])"
    r"|(?:vendor|site)_ruby(?:/\d[\d.]*)?|ruby/\d[\d.]*)/",
    hosts=r"puma|unicorn|thin|falcon|passenger|rack(up)?|rail(s|ties)|sidekiq|resque|good_job|rake"
    r"|rspec(-core)?|minitest|bundler|irb",
    launchers=_LAUNCHERS,
    argument_parsers="thor|gli|mercenary",
    main_functions=functions(_TOP_LEVEL, r"/(bin|exe)/[^/.]+$"),
    imports=functions(r"(Kernel[#.])?require(_relative)?"),
    runtime=_LAUNCHERS,
    entry_points=functions(r"<(main|top \(required\)|(class|module):.*)>"),
    anonymous=functions(r"block (\(\d+ levels\) )?in <.*>"),
    event_loops=functions(r"(.*[#.])?run(_once!?)?", r"/(async/scheduler|eventmachine)\.rb$"),
    waits=Waits(
        blocking_calls={
            _SLEEPS: (KernelState.SLEEP, *CONDITION_WAITS, *_SIGNAL_WATCH),
            _core("synchronize|lock|(mon_)?enter|mon_synchronize", "Mutex|Monitor"): (
                *LOCK_WAITS,
                *_SIGNAL_WATCH,
            ),
            _core("wait(pid)?2?|system|`", r"Process|Process::Status|Kernel"): CHILD_WAITS,
            _CONDITION_WAITS | _JOB_WAITS | _QUEUE_PUTS: (*CONDITION_WAITS, *_SIGNAL_WATCH),
            _core("select"): (KernelState.EVENTS, KernelState.POLL, KernelState.PEER),
            _core("flock"): (KernelState.FILE_LOCK,),
            _core("f(data)?sync"): FILE_WAITS,
            _core(
                r"wait(_readable|_writable)?|(sys)?(read|write)|readpartial|gets|readline|recv"
                r"|_?query|(async_|sync_)?exec(_params|_prepared)?"
            ): SOCKET_WAITS,
        },
        pauses=_SLEEPS | _CONDITION_WAITS,
        job_waits=_core("(sys)?accept") | functions(r".*\bretrieve_work", "/sidekiq/"),
        # The loops of puma's pool, reactor, listener and master, and of concurrent-ruby's timers.
        final_job_waits=_JOB_WAITS
        | functions(
            in_file=r"/puma/(thread_pool|reactor|server|single|cluster(/worker)?|launcher)\.rb$"
            r"|/(concurrent/executor/timer_set|connection_pool/reaper|sidekiq/(scheduled|cli))\.rb$"
        ),
        workers=functions(in_file=r"/(sidekiq/processor|resque/worker|delayed/worker)\.rb$"),
        queue_puts=_QUEUE_PUTS,
        clients=CLIENTS
        | functions(in_file=r"/net/(http|protocol|smtp)\b|/gems/(pg|mysql2|trilogy|excon|dalli)-")
        | functions(r"(PG|Mysql2|Trilogy)\b.*"),
        pool_checkouts=functions(
            r"(.*[#.])?(checkout|acquire(_connection)?)", r"/connection_pool(\.rb$|/)"
        ),
    ),
    native=NativeSide(
        name="Ruby interpreter",
        objects=r"(lib)?ruby[\d.-]*(\.so[\d.]*)?",
        interprets=True,
        bytecode_loop=r"(rb_)?vm_exec(_core)?",
        compiler=Compiler(
            "compiling Ruby code",
            r"rb_parser_compile_\w+|ruby_yyparse|rb_iseq_(compile_node|new_with_opt)",
        ),
        work={
            RuntimeWork.COLLECTING_GARBAGE: r"gc_\w+|rb_gc(_start|_mark\w*)?|garbage_collect\w*",
            RuntimeWork.GENERATING_JSON: r"generate_json\w*",
            RuntimeWork.MATCHING_REGEXES: r"rb_reg_search\w*",
            RuntimeWork.PARSING_JSON: r"JSON_parse_\w+",
        },
    ),
    advice=Advice(
        finding_leaks="compare two heap dumps from ObjectSpace.dump_all",
        busy_polling="wait on a Queue or a ConditionVariable, or use a timeout above zero",
        other_profiler="rbspy",
    ),
)
