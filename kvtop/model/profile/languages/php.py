"""PHP. A frame is ``Class::method`` or ``function``, and built-in functions have no file."""

from __future__ import annotations

from kvtop.model.events import KernelState
from kvtop.model.profile.languages.language import (
    CHILD_WAITS,
    CLIENTS,
    FILE_WAITS,
    NO_FILE,
    SERVER_CALL_WAITS,
    SOCKET_WAITS,
    Advice,
    Compiler,
    Language,
    NativeSide,
    RuntimeWork,
    Waits,
    functions,
)

COMPILER = Compiler(
    "compiling PHP files",
    r"(dtrace_|phar_)?compile_file|zend_compile(_\w+)?|zendparse|lex_scan|pass_two",
    "enable OPcache (opcache.enable=1), with room for all files",
)

# Composer's packages, and those of PEAR and the distribution.
_PACKAGES = functions(in_file=r"(^|/)vendor/|^/usr/(share|local/lib)/(php|pear)/")
_SLEEPS = functions(r"u?sleep|time_(nanosleep|sleep_until)", NO_FILE)
_SERVER_CALLS = functions(
    r"curl_(exec|multi_\w+)|(PDO\w*|Pdo\\\w+|mysqli\w*|Redis\w*|Memcached?|SoapClient)::\w+"
    r"|(mysqli|pg|oci|sqlsrv|ldap)_\w+|p?fsockopen|stream_socket_client|gethostby\w+|dns_get_record",
    NO_FILE,
)
_WORKERS = functions(
    r"Illuminate\\Queue\\Worker::.*|Symfony\\Component\\Messenger\\Worker::.*", "/vendor/"
)

PHP = Language(
    name="php",
    title="PHP",
    is_managed=True,
    runs_per_request=True,
    source_files=r"\.(php|phtml)$",
    library=_PACKAGES | functions(in_file=NO_FILE),
    packages=_PACKAGES,
    package_name=r"(?:(?:.*/)?vendor|/usr/(?:share|local/lib)/(?:php|pear))/"
    r"((?<=vendor/)[^/]+/[^/]+|(?<!vendor/)[^/]+)/",
    library_root=r"(?:.*/)?vendor/|/usr/(?:share|local/lib)/(?:php|pear)/",
    hosts=r"(?i)(phpunit/)?phpunit|pestphp/pest|behat/behat|codeception/codeception",
    entry_points=functions(r"[<{](main|script|include|require)[>}]"),
    anonymous=functions(r"(.*(::|\\))?\{closure.*"),
    event_loops=functions(
        r"(React\\EventLoop\\\w+Loop|Revolt\\EventLoop\\Internal\\AbstractDriver)::(run|tick)"
    ),
    waits=Waits(
        blocking_calls={
            _SLEEPS: (KernelState.SLEEP,),
            _SERVER_CALLS: SERVER_CALL_WAITS,
            functions(r"flock|session_start"): (KernelState.FILE_LOCK, *SERVER_CALL_WAITS),
            functions(r"f(data)?sync"): FILE_WAITS,
            functions(r"(shell_)?exec|system|passthru|proc_close|pclose|pcntl_wait(pid)?"): (
                CHILD_WAITS
            ),
            functions(r"(stream|socket)_select"): (KernelState.EVENTS, KernelState.POLL),
            functions(
                r"f(read|gets|write|open)|file_get_contents|stream_get_\w+|socket_(read|recv|write)"
            ): SOCKET_WAITS,
        },
        pauses=_SLEEPS,
        job_waits=functions(
            r"(stream_)?socket_accept|pcntl_sig(timed)?wait\w*|frankenphp_handle_request"
            r"|Redis\w*::(?i:b[lrz]\w*(pop|move)\w*|xread\w*|p?subscribe)"
            r"|PhpAmqpLib\\Channel\\\w+::(wait|consume)|Spiral\\RoadRunner\\Worker::waitPayload"
        ),
        # These workers sleep between polls of their queue.
        final_job_waits=_WORKERS,
        workers=_WORKERS,
        clients=CLIENTS | _SERVER_CALLS | functions(in_file="/vendor/(guzzlehttp|predis)/"),
    ),
    native=NativeSide(
        name="PHP interpreter",
        objects=r"(lib)?php(-fpm|-cgi)?[\d.]*(\.so[\d.]*)?",
        interprets=True,
        bytecode_loop="execute_ex",
        compiler=COMPILER,
        work={
            RuntimeWork.COLLECTING_GARBAGE: r"gc_\w+|zend_gc_collect_cycles",
            RuntimeWork.GENERATING_JSON: r"php_json_encode\w*",
            RuntimeWork.HASHING_PASSWORDS: r"php_crypt\w*",
            RuntimeWork.MATCHING_REGEXES: r"php_pcre_(match|replace|split|grep)\w*",
            RuntimeWork.PARSING_JSON: r"php_json_(decode_ex|parse|yyparse|scan)",
        },
    ),
    advice=Advice(
        finding_leaks="see what is never freed with the extension memprof",
        busy_polling="block in stream_select(), or use a timeout above zero",
        other_profiler="phpspy or Excimer",
    ),
)
