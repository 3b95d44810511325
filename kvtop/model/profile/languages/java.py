"""Java and the other languages of the JVM, as HotSpot runs them.

A frame is ``Class.method`` in ``com/acme/Class.java``. Other profilers put the package in the
function's name.
"""

from __future__ import annotations

from kvtop.model.events import KernelState
from kvtop.model.profile.languages.language import (
    CLIENTS_BY_NAME,
    CONDITION_WAITS,
    FILE_WAITS,
    FUTEX_WAITS,
    LOCK_WAITS,
    NO_FILE,
    SERVER_CALL_WAITS,
    SOCKET_WAITS,
    Advice,
    Functions,
    Language,
    NativeSide,
    OwnThreads,
    RuntimeWork,
    Waits,
    functions,
)

SAFEPOINT_THREAD = "VM Thread"
"""The name of the HotSpot thread that runs safepoint operations, such as deoptimization and all
serial garbage collection.
"""

# In these regexes, a dot stands for the dot or the slash between the parts of a package.
_STANDARD = "java|javax|jakarta|jdk|sun|com.sun|kotlinx?|scala|groovy|clojure"
_DRIVERS = (
    "org.(postgresql|mariadb)|com.(mysql|mongodb|microsoft.sqlserver)|oracle.jdbc|redis.clients"
    "|io.lettuce|okhttp3"
)
_FRAMEWORKS = (
    # Tomcat and Jetty compile the application's JSPs into org.apache.jsp.
    "org.(apache(?!.jsp.)|springframework|eclipse|glassfish|jboss|wildfly|xnio|hibernate|jooq|h2"
    "|sqlite|slf4j|thymeleaf|codehaus|junit)|com.(google|fasterxml|zaxxer|mchange)|ch.qos"
    "|io.(netty|micrometer|vertx|undertow|quarkus|micronaut|grpc|reactivex|opentelemetry)"
    f"|net.bytebuddy|reactor|akka|okio|freemarker|{_DRIVERS}"
)
_ORGANIZATION = (
    r"(?:(?:org/(?:apache|eclipse)|com/(?:google|fasterxml|zaxxer)|ch/qos|org|com|io|net)/)?"
)
"""Matches the optional directories before a library's name, such as ``org/apache/``."""


def _in_packages(packages: str) -> Functions:
    prefix = f"({packages}).".replace(".", "[./]")
    return functions(in_file=f"^{prefix}") | functions(f"L?{prefix}.*", NO_FILE)


_PACKAGES = _in_packages(_FRAMEWORKS)
# A function with neither a file nor a package was generated, or belongs to the JVM.
_LIBRARY = (
    _in_packages(_STANDARD)
    | _PACKAGES
    | functions(in_file="^<")
    | functions(r"[\w$]+(\.[\w$<>]+)?", NO_FILE)
)
_CALL_ADAPTERS = functions(r".*\$\$Lambda.*") | functions(
    in_file=r"^java/lang/invoke/|/(LambdaForm|DirectMethodHandle)\$"
)
_EXPLICIT_COLLECTION = functions(r"Runtime\.gc")
_LOG_SAFEPOINTS = "log what it does with -Xlog:safepoint"

JAVA = Language(
    name="java",
    title="Java",
    is_managed=True,
    source_files=r"\.(java|kt|scala|groovy|clj)$|^java/|^(Native Method|Unknown Source)$",
    symbols=_in_packages(f"{_STANDARD}|com|org|{_FRAMEWORKS}")
    | functions(r"(\w+/)+[A-Z][\w$]*(\.|::).*"),
    library=_LIBRARY,
    packages=_PACKAGES,
    package_name=rf"(?!java/){_ORGANIZATION}(\w+)/",
    library_root=rf"(?=(?:{_STANDARD}|{_FRAMEWORKS})/){_ORGANIZATION}",
    hosts="catalina|tomcat|jetty|springframework|quarkus|micronaut|vertx|jboss|wildfly|glassfish"
    "|junit|maven|codehaus|spark|flink|hadoop",
    main_functions=functions(r"[\w$]+\.main"),
    startup=_CALL_ADAPTERS,
    call_adapters=_CALL_ADAPTERS,
    thread_starts=functions(in_file=r"^java/.*/Thread\.java$"),
    event_loops=functions(r"(Nio|Epoll|SingleThreadIo)EventLoop\.run", "^io/netty/"),
    waits=Waits(
        # The native methods that block, under their names in JDK 11 to 25. A thread that is
        # blocked on a monitor has the added frame "synchronized".
        blocking_calls={
            functions("synchronized") | _EXPLICIT_COLLECTION: LOCK_WAITS,
            functions(r"Unsafe\.park|Object\.wait0?"): FUTEX_WAITS,
            functions(r"Reference\.waitForReferencePendingList"): CONDITION_WAITS,
            functions(r"Thread\.sleep(Nanos)?0?"): (KernelState.SLEEP, KernelState.FUTEX_TIMED),
            functions(r"EPoll\.wait|Native\.epollWait0?"): (KernelState.EVENTS,),
            functions(r"(PollSelectorImpl|LinuxWatchService)\.poll"): (KernelState.POLL,),
            functions(r"\w+\.(accept0?|socketAccept)"): (KernelState.OTHER, KernelState.POLL),
            functions(r"\w+Dispatcher(Impl)?\.writev?0|\w+Stream\.(writeBytes|socketWrite0)"): (
                KernelState.PIPE,
            ),
            functions(r"SocketDispatcher\.readv?0|SocketInputStream\.socketRead0"): SOCKET_WAITS,
            functions(r"Net\.(poll|connect0)|PlainSocketImpl\.socketConnect"): SOCKET_WAITS,
            functions(r"Inet[46]AddressImpl\.(lookupAllHostAddr|getHostByAddr)"): SERVER_CALL_WAITS,
            functions(r"\w+DispatcherImpl\.force0|FileDescriptor\.sync0?"): FILE_WAITS,
            functions(r"\w+DispatcherImpl\.lock0"): (KernelState.FILE_LOCK,),
            functions(r"ProcessHandleImpl\.waitForProcessExit0"): (KernelState.CHILD,),
        },
        pauses=functions(r"(Thread|TimeUnit)\.sleep.*"),
        timed_parks=functions(r"LockSupport\.park(Nanos|Until)"),
        job_waits=functions(
            r"ServerSocket\w*\.accept|StandardServer\.await|.*\.awaitTermination"
            r"|\w+(Queue|Deque)\.poll\w*|Thread\.join|CountDownLatch\.await"
        ),
        monitor_entries=functions("synchronized"),
        idle_threads=_LIBRARY,
        clients=CLIENTS_BY_NAME
        | functions(in_file=r"(?i)(client|connect)[^/]{0,100}$")
        | _in_packages(_DRIVERS),
        delegation=r"^FutureTask\.get",
        job_runners=functions(r"FutureTask\.run"),
        results=r"(^|>)(FutureTask|CompletableFuture|ForkJoinTask)\.(get|join)>",
        joins=r"^Thread\.join>",
        # A scheduled executor is excluded: its thread may be waiting for a task that is not due
        # yet.
        without_task=r"ThreadPoolExecutor\.getTask>(?!Scheduled)|ForkJoinPool\.awaitWork"
        r"|\$(ReferenceHandler|FinalizerThread)\.run|CleanerImpl\.run",
        initializers=functions(r".*\.<clinit>"),
    ),
    native=NativeSide(
        name="JVM",
        objects=r"java|lib(jvm|java)\.so",
        interprets=True,
        startup=r"(Thread)?JavaMain|jni_(CallStaticVoidMethod|invoke_static)|JavaCalls::\w+"
        r"|thread_native_entry|Thread::call_run|JavaThread::(run|thread_main_inner)|thread_entry",
        own_threads=(
            OwnThreads(
                "[JIT compiler]",
                r"C[12] CompilerThre|JVMCI|Sweeper thread",
                "let a server warm up; give a short command -XX:TieredStopAtLevel=1",
            ),
            OwnThreads(
                "[garbage collector]",
                r"GC Thread|G1 |ParGC |CMS |Shenandoah|StrDedup|StringDedup"
                r"|[XZ](Worker|Driver|Director|Stat|Uncommitter|Unmapper)|RuntimeWorker",
                "allocate or retain fewer objects, or enlarge the heap",
                requested_by=_EXPLICIT_COLLECTION,
            ),
            OwnThreads("[JVM operations]", SAFEPOINT_THREAD, _LOG_SAFEPOINTS),
            OwnThreads(
                "[JVM housekeeping]",
                r"VM Periodic|Service Thread|Monitor Deflati|Attach Listener",
                _LOG_SAFEPOINTS,
            ),
        ),
        collector_threads=rf"GC |G1 |{SAFEPOINT_THREAD}|ZGC|ZWorker|Shenandoah",
        fills_heap=True,
        work={
            RuntimeWork.COLLECTING_GARBAGE: r"(G1(?!BarrierSet|Alloc|CollectedHeap)\w+"
            r"|PS(Scavenge|Promotion|ParallelCompact)\w*|ConcurrentGCThread|GenMarkSweep"
            r"|DefNewGeneration|VM_G1\w+|VM_\w*(GC|Collect)\w*)::.*",
            RuntimeWork.JIT_COMPILING: r"(CompileBroker|C2Compiler|Compile|Compilation|PhaseChaitin"
            r"|PhaseIdealLoop)::.*",
        },
    ),
    advice=Advice(
        finding_leaks="see what keeps the objects with jcmd PID GC.heap_dump FILE",
        busy_polling="wait on a BlockingQueue or a Condition, or use a timeout above zero",
    ),
)
