"""Describes Go, whose functions are native code with names that start with a package path.

For a function of a dependency, the frame's object is its module: ``[github.com/a/b]``.
"""

from __future__ import annotations

from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.languages.language import (
    Advice,
    Language,
    NativeSide,
    RuntimeWork,
    Waits,
    functions,
)

# The runtime's assembly routines have no package in their names.
_RUNTIME = functions(
    r"runtime[./].*|((memeq|cmp|index|indexbyte|count|aeshash)body|gcWriteBarrier\w*|gogo)(\.abi0)?"
)
_STANDARD_PACKAGES = (
    r"archive|bufio|bytes|cmp|compress|container|context|crypto|database|debug|encoding|errors"
    r"|expvar|fmt|go|hash|html|image|internal|io|iter|log|maps|math|mime|net|os|path|reflect|regexp"
    r"|slices|sort|strconv|strings|sync|syscall|text|time|unicode|unique|vendor|weak"
    r"|golang\.org/x|google\.golang\.org"
)
_STANDARD_LIBRARY = functions(
    rf"({_STANDARD_PACKAGES})(/[\w./-]+)?"
    # The lookahead rejects domains such as go.etcd.io, which start like a standard package.
    r"\.(?![\w.-]*/)[A-Z(\[a-z].*"
)
_MODULES = functions(in_object=r"\[\w[\w.-]*/.*\]") | functions(
    in_file="/pkg/mod/(?!.*toolchain@)|^/usr/share/gocode/"
)
CGO_STUBS = functions(r".*\._C2?func_\w+(\.abi0)?|_cgo_[\da-f]+_C2?func_\w+")
"""The functions that cgo generates for calls to C. They have no source that the user could edit."""
_LIBRARY_FILE = (
    r".*@v\d|.*/vendor/|/usr/share/gocode/"
    # With -trimpath, the path of a standard package does not begin with GOROOT.
    rf"|(?:.*/(?:go|golang)[\d.-]*/src/)?(?:runtime|{_STANDARD_PACKAGES})/"
)
_LAST_DIRECTORY_AND_FILE = r"[^/]+(?:/v\d+@[^/]+)?/[^/]+$"
"""Matches the end of a path, from the directory that names its Go package. A major version is not a
package name, so ``chi/v5@v5.0.8/mux.go`` is matched from ``chi``."""
_SCHEDULER = functions(r"runtime\.(mcall|schedule|stopm|sysmon)")
SYSTEM_MONITOR = functions(r"runtime\.sysmon")
"""Matches the main function of Go's sysmon thread, which wakes up every few milliseconds to preempt
goroutines.
"""

GO = Language(
    name="go",
    title="Go",
    source_files=r"\.go$",
    symbols=_RUNTIME | _MODULES | functions(r"[a-z\d][\w.%-]*(/[\w.%~-]+)*\.[A-Za-z(].*"),
    library=_STANDARD_LIBRARY | _MODULES | CGO_STUBS,
    packages=_MODULES | CGO_STUBS,
    package_name=r".*/pkg/mod/([^@]+)@",
    main_functions=functions(r"main\..*"),
    library_root=rf"(?={_LIBRARY_FILE})(?:.*?/)??(?={_LAST_DIRECTORY_AND_FILE})",
    runtime=_RUNTIME,
    startup=functions(r"runtime\.(goexit|main|mstart[01]?)(\.abi0)?"),
    thread_starts=functions(r"runtime\.goexit"),
    dispatchers=_SCHEDULER,
    event_loops=_SCHEDULER,
    waits=Waits(
        blocking_calls={functions(r"time\.Sleep"): (KernelState.SLEEP,)},
        pauses=functions(
            r"time\.Sleep|runtime\.(gopark|netpoll|sema|chan(send|recv)$).*"
            r"|internal/poll\..*|.*\.runtime_\w+"
        ),
        job_waits=functions(r".*\.Accept|runtime\.futex.*"),
        pool_checkouts=functions(r"database/sql\.\(\*DB\)\.[Cc]onn"),
        task_states={
            r"sql\.\(\*DB\)\.conn>\w+\.sel": ThreadState.CONNECTION,
            r"sync\.\(\*(RW)?Mutex": ThreadState.LOCK,
            r"time/rate\.\(\*Limiter\)\.[Ww]ait": ThreadState.SLEEP,
            r"runtime\.chansend": ThreadState.QUEUE,
            r"poll\.\(\*FD\)\.Write": ThreadState.OUTPUT,
            r"exec\.\(\*Cmd\)": ThreadState.CHILD,
        },
        stream_reads=r"netFD\)\.Read",
    ),
    native=NativeSide(
        name="Go runtime",
        work={
            RuntimeWork.COLLECTING_GARBAGE: r"runtime\."
            r"(gcBgMark|gcDrain|gcAssistAlloc|scanobj|bgsweep).*",
            RuntimeWork.COMPRESSING: r"compress/flate\.\(\*compressor\)\..*",
            RuntimeWork.DECOMPRESSING: r"compress/flate\.\(\*decompressor\)\..*",
            RuntimeWork.GENERATING_JSON: r"encoding/json\.(Marshal|\(\*encodeState\)\..*)",
            RuntimeWork.HASHING_PASSWORDS: r"golang\.org/x/crypto/"
            r"(bcrypt|blowfish|scrypt|argon2|pbkdf2)\..*",
            RuntimeWork.MATCHING_REGEXES: r"regexp\.\(\*(Regexp|machine)\)\..*",
            RuntimeWork.PARSING_JSON: r"encoding/json\.(Unmarshal|\(\*decodeState\)\..*)",
            RuntimeWork.TLS_HANDSHAKES: r"crypto/tls\.\(\*Conn\)\.(server|client)Handshake",
        },
    ),
    advice=Advice(
        finding_leaks="compare two heap profiles with go tool pprof -base",
        busy_polling="block on a channel or a timer",
    ),
)
