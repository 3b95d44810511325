"""JavaScript and TypeScript, as V8 runs them in Node.js."""

from __future__ import annotations

from kvtop.model.profile.languages.language import (
    CHILD_LOOP_WAITS,
    Advice,
    Language,
    NativeSide,
    RuntimeWork,
    Waits,
    functions,
)

V8_BUILTINS_FILE = "node:v8"
REGEX_PREFIX = "RegExp:"
"""V8 names a compiled regular expression with this prefix, followed by its source."""
MODULE_LOADER = functions(in_file="^node:internal/modules/")

# Regexes for V8's native functions, which show the kind of work when JavaScript frames have no
# names.
V8_FUNCTION = r"Builtins_.*|v8::internal::.*"
V8_PLUMBING = r"(v8::|Builtins_)(?!\S*Prototype).*"
"""Matches V8's functions, except those with "Prototype" in their name, which implement methods of
JavaScript's built-in types.
"""
V8_BRIDGE = (
    r"(non-virtual thunk to )?node::.*"
    r"|Builtins_(\w*(Trampoline|Entry|IC|Handler)\w*|(Call|Construct)\w*)"
    r"|v8::internal::Builtin_(?!\w*Prototype)\w+"
)
"""Matches the V8 and Node.js glue between JavaScript and a native library."""
V8_TRANSITION = (
    r"(?>\w*?(Entry|Trampoline|Handler|Callback|Stub|(Load|Store)\w{,40}IC))\w*"
    r"|v8::internal::.*(HandleApiCall|FunctionCallback).*|(non-virtual thunk to )?node::.*"
)
"""Matches V8's functions that only enter compiled code or access a property, and all ``node::``
functions.
"""

_PACKAGES = functions(in_file=r"(^|/)node_modules/|^(file://)?/usr/(share|lib)/node")
_ANONYMOUS = functions(r"\(anonymous\)")

JAVASCRIPT = Language(
    name="javascript",
    title="JavaScript",
    source_files=r"\.[cm]?[jt]sx?$|^node:",
    symbols=_ANONYMOUS,
    library=_PACKAGES | functions(in_file="^node:|^<"),
    packages=_PACKAGES,
    package_name=r"(?:(?:.*/)?node_modules|(?:file://)?/usr/(?:share|lib)/nodejs)/"
    r"((?:@[^/]+/)?[^/]+)",
    library_root=r"(?:.*/)?node_modules/|(?:file://)?/usr/(?:share|lib)/nodejs/|(?=node:)",
    hosts=r"jest(-.*)?|mocha|vitest|ava|tap|ts-node|tsx|pm2|next|nuxt|fastify-cli|@babel/node",
    main_loaders=functions("executeUserEntryPoint", "^node:internal/modules/"),
    imports=functions(r"(Module\.)?require", "^node:internal/modules/"),
    # The timers, the tick queue and the module loader.
    startup=functions(in_file="^node:internal/(timers|process/|m)"),
    anonymous=_ANONYMOUS,
    waits=Waits(blocking_calls={functions("spawnSync", in_file="^node:"): CHILD_LOOP_WAITS}),
    native=NativeSide(
        name="Node.js runtime",
        objects=r"(lib)?node(js)?[\d.-]*(\.so[\d.]*)?",
        extension_modules=r".*\.node",
        startup=r"node::(Start|SpinEventLoop\w*|NodeMainInstance::Run|Environment::Run\w+)"
        r"|v8::Function::Call|v8::internal::(Execution::Call|\(anonymous namespace\)::Invoke)"
        r"|Builtins_JSEntry",
        work={
            RuntimeWork.COLLECTING_GARBAGE: r"(v8::internal::)?"
            r"(Scaveng|MarkCompact|MarkingVisitor|Sweeper|Heap::CollectGarbage).*",
            RuntimeWork.GENERATING_JSON: r"v8::internal::JsonStringif.*",
            RuntimeWork.JIT_COMPILING: r"v8::internal::(compiler|maglev)::.*",
            RuntimeWork.MATCHING_REGEXES: r"v8::.*RegExp.*",
            RuntimeWork.PARSING_JSON: r"v8::internal::JsonParser.*",
        },
    ),
    advice=Advice(
        busy_polling="await the event, or use a timer instead of setImmediate",
        finding_leaks="run node --heapsnapshot-signal=SIGUSR2, and compare two snapshots",
    ),
)
