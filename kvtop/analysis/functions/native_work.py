"""Recognizes what compiled code is doing from well-known function and library names.

A stack that contains ``filesort`` is sorting rows, whichever InnoDB function is at its top.
Distributions strip their builds, so every activity lists exported functions or whole libraries.
Stacks are often truncated, so an activity lists the functions that do the work as well as the entry
points. The names in language runtimes come from `kvtop.model.profile.languages`.

In this profile of MySQL, ``rr_sequential`` is the function that scans a table:

    samples   stack                                   activity
    50        ... > filesort > rr_sequential          sorting rows, which outranks scanning
    20        (truncated) rr_sequential               sorting rows, like the scans with callers
    30        ... > dispatch_command                  none

For this profile, `recognize` returns "sorting rows" with a share of 0.7. The diagnosis uses it to
describe programs such as databases, whose function names mean little to their users.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import cached_property, lru_cache

from msgspec import Struct

from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.frames import Frame, FrameKind, strip_clone_suffix
from kvtop.model.profile.hotspots import StackTags, count_by_tags
from kvtop.model.profile.languages import LANGUAGES, php
from kvtop.model.profile.languages.language import Compiler, RuntimeWork
from kvtop.model.profile.model import Profile

MIN_SHARE = 0.2
"""The minimum share of the samples that an activity, such as sorting, needs to be reported."""

_MAX_NAME_LENGTH = 200
"""Symbols are truncated to this length before matching, because they are untrusted and some regexes
take quadratic time."""
_VERSION_OR_PARAMETERS = re.compile(r"(?<=\w)[@(].*")
"""Matches the suffix of ``deflate@plt``, ``crypt_r@@XCRYPT_2.0`` and ``filesort(THD*)``."""
_KNOWN_SERVER = re.compile(r"(redis|valkey|keydb)-[\w-]+|mysqld.*|mariadbd|postgres|postmaster")
"""Matches the names of the server executables whose internal functions are listed in
`ACTIVITIES`."""
_OF_LINKED_LIBRARY = re.compile(
    r"(ZSTD|LZ4F?|BZ2|lzf|SSL|ossl|PKCS5|EVP|pcre2?|onig|yaml|cJSON|yajl|json_tokener|XML)_"
    r"|sqlite3|Brotli|v8::|(de|in)flate_(fast|slow)"
)
"""Matches the function-name prefixes of well-known libraries, to recognize them even when linked
into an executable."""


class NativeWork(Struct, frozen=True):
    """The main activity of native code, such as sorting, as recognized from its CPU samples."""

    description: str
    """The activity, as a phrase that completes "it is ...", such as "sorting rows"."""
    share: float
    recommendation: str
    """What to do about the activity, as an imperative in lower case; empty if nothing is known."""


class Activity(Struct, frozen=True, eq=False, dict=True):
    """A kind of work, such as sorting rows, and the function and library names that indicate it."""

    description: str
    recommendation: str = ""
    """Advice for the user. Add advice only if it fixes one of the test programs in corpus/, and if
    it follows from the activity alone. For example, "expiring keys" does not prove that many keys
    expire at once, so it does not recommend jitter."""
    functions: tuple[str, ...] = ()
    """Regexes that match a function's whole name, one for each program or library that does this
    work.
    """
    libraries: tuple[str, ...] = ()
    """Regexes that match a shared library's name up to ``.so``."""

    def matches(self, function: str, library: str) -> bool:
        """Return whether a function, or the library that contains it, indicates this activity."""
        if self.functions and self._function_pattern.fullmatch(function):
            return True
        return any(re.fullmatch(pattern, library) for pattern in self.libraries if library)

    @cached_property
    def _function_pattern(self) -> re.Pattern[str]:
        return re.compile("|".join(self.functions))


def _in_runtimes(work: RuntimeWork) -> tuple[str, ...]:
    runtimes = (language.native for language in LANGUAGES.values())
    return tuple(runtime.work[work] for runtime in runtimes if work in runtime.work)


def _compiling(compiler: Compiler) -> Activity:
    return Activity(compiler.activity, compiler.advice, functions=(compiler.functions,))


_COMPILING = {
    compiler: _compiling(compiler)
    for language in LANGUAGES.values()
    if (compiler := language.native.compiler)
}

# These activities are constants, so that diagnosis rules can pass them to `share_of`.

SORTING_ROWS = Activity(
    "sorting rows",
    functions=(
        r"filesort|create_sort_index|merge_(buffers|many_buff)|Filesort_buffer::.*",  # MySQL
        r"tuplesort_\w+",  # PostgreSQL
        r"(sqlite3V|v)dbeSorter\w+",
    ),
)
TEMPORARY_FILES = Activity("spilling rows to temporary files", functions=(r"BufFile\w+",))
TABLE_SCAN = Activity(
    "scanning a whole table",
    "create an index on the filtered columns, and confirm with EXPLAIN",
    functions=(
        r"rr_sequential|handler::ha_rnd_next|ha_\w+::rnd_next|TableScanIterator::Read",  # MySQL
        r"ExecSeqScan|SeqNext|heap_getnextslot|heapgettup(_pagemode)?",  # PostgreSQL
    ),
)
COMPILING_PHP = _COMPILING[php.COMPILER]
REGEX_MATCHING = Activity(
    "matching regular expressions",
    functions=(
        r"pcre2?_.*",
        r"onig_(search|match)\w*",
        *_in_runtimes(RuntimeWork.MATCHING_REGEXES),
    ),
    libraries=(r"libpcre[\w-]*|libonig|libre2",),
)
GARBAGE_COLLECTION = Activity(
    "collecting garbage",
    functions=_in_runtimes(RuntimeWork.COLLECTING_GARBAGE),
)

ACTIVITIES = (
    # Work that a whole request or background job consists of.
    Activity(
        "saving a snapshot",
        functions=(r"rdbSave(Rio|Db|KeyValuePair)?|rewriteAppendOnlyFile(Rio)?",),
    ),
    Activity(
        "running a Lua script",
        functions=(r"evalGenericCommand|fcallCommandGeneric",),
    ),
    Activity("listing all keys", "use SCAN instead of KEYS", functions=(r"keysCommand",)),
    Activity("expiring keys", functions=(r"activeExpireCycle",)),
    Activity(
        "evicting keys",
        functions=(r"performEvictions|freeMemoryIfNeeded",),
    ),
    Activity(
        "vacuuming a table",
        functions=(r"heap_vacuum_rel",),
    ),
    Activity(
        "hashing passwords",
        "verify a password once per session, not for every request; "
        "if other requests wait meanwhile, hash it in another thread",
        functions=(
            r"x?crypt(_r[an]?)?|_?crypt_blowfish\w*|BF_crypt|apr_password_validate",
            r"PKCS5_PBKDF2_HMAC\w*|EVP_PBE_scrypt|argon2\w*_(hash\w*|verify|ctx)",
            r"scram_SaltedPassword",  # PostgreSQL
            *_in_runtimes(RuntimeWork.HASHING_PASSWORDS),
        ),
        libraries=(r"libcrypt|libargon2|_?bcrypt.*",),
    ),
    Activity(
        "in TLS handshakes",
        "keep connections open, enable session resumption, or use an ECDSA certificate",
        functions=(
            r"SSL_(do_handshake|accept|connect)|ossl_statem_\w+",
            *_in_runtimes(RuntimeWork.TLS_HANDSHAKES),
        ),
    ),
    # Databases. PostgreSQL compiles an expression when a scan or a sort first evaluates it.
    Activity(
        "JIT-compiling a query",
        functions=(r"jit_compile_expr|llvm_compile_(expr|module)",),
        libraries=(r"llvmjit",),
    ),
    SORTING_ROWS,
    Activity(
        "joining tables without an index",
        "create an index on the join columns",
        functions=(r"JOIN_CACHE::join_(matching_)?records",),
    ),
    Activity(
        "filling a temporary table to sort, group or combine rows",
        "make the query read fewer rows; EXPLAIN shows the step that needs the table",
        functions=(r"end_(write|update|unique_update)(_group)?|handler::ha_write_tmp_row",),
    ),
    TEMPORARY_FILES,
    TABLE_SCAN,
    Activity(
        "parsing and planning queries",
        functions=(r"MYSQLparse|raw_parser|base_yyparse|standard_planner|sqlite3RunParser",),
    ),
    # Compilers
    *_COMPILING.values(),
    Activity(
        "JIT-compiling code",
        functions=_in_runtimes(RuntimeWork.JIT_COMPILING),
    ),
    # Data formats. If a library does two things, the activity that is matched only by function
    # names comes first.
    Activity("generating YAML", functions=(r"yaml_emitter_\w+",)),
    Activity(
        "parsing YAML",
        functions=(r"yaml_parser_\w+",),
        libraries=(r"libyaml(-\w+)?|psych|_?yaml(\..*)?",),
    ),
    Activity(
        "generating JSON",
        "encode less data, or encode it less often",
        functions=_in_runtimes(RuntimeWork.GENERATING_JSON),
    ),
    Activity(
        "parsing JSON",
        functions=(
            r"pg_parse_json|cJSON_Parse\w*|json_tokener_parse\w*|yajl_parse",
            *_in_runtimes(RuntimeWork.PARSING_JSON),
        ),
    ),
    Activity(
        "parsing XML",
        functions=(r"(xml|html)Parse[A-Z]\w+|(PyExpat_)?XML_Parse(Buffer)?",),
        libraries=(r"libexpat",),
    ),
    Activity(
        "decompressing data",
        functions=(
            r"inflate(_fast)?|BrotliDecoder\w+|BZ2_bzDecompress",
            r"(ZSTD|LZ4F?|pglz|lzf)_decompress\w*",
            *_in_runtimes(RuntimeWork.DECOMPRESSING),
        ),
        libraries=(r"libbrotlidec",),
    ),
    Activity(
        "compressing data",
        "lower the compression level, or compress once and cache the result",
        functions=(
            r"deflate(_slow|_fast)?|longest_match|BrotliEncoder\w+|BZ2_bzCompress",
            r"(ZSTD|LZ4F?|pglz|lzf)_compress\w*",
            *_in_runtimes(RuntimeWork.COMPRESSING),
        ),
        libraries=(r"libbrotlienc",),
    ),
    # Work that can be a part of any of the above.
    Activity(
        "forking",
        functions=(r"_*(libc_)?[fF]ork|redisFork|dup_mmap?|copy_page_range",),
    ),
    REGEX_MATCHING,
    GARBAGE_COLLECTION,
    Activity("computing checksums", functions=(r"(crc32|adler32)(_z)?|lzma_crc(32|64)",)),
    # These libraries work in both directions, and a truncated stack does not show in which.
    Activity(
        "compressing or decompressing data",
        libraries=(r"libz|libz-ng|libzstd|liblz4|liblzma|libbz2",),
    ),
    Activity(
        "in cryptographic code",
        libraries=(r"libcrypto|libssl|libgnutls|libnettle|libhogweed|libsodium",),
    ),
)
"""All recognized activities, in order of precedence. If a stack matches several activities, it
counts for the first one listed, because that activity causes the others. For example, a sort that
scans a table counts as sorting rows."""


def recognize(profile: Profile) -> NativeWork | None:
    """Return the activity with the most samples, or None if none has `MIN_SHARE` of them."""
    stacks = count_by_tags(profile, _activities_of)
    contexts = _usual_contexts(stacks)
    samples = Counter[Activity]()
    for stack, count in stacks.items():
        if not stack.tags:
            continue
        activity = _first_by_precedence(stack)
        if stack.is_truncated:
            activity = contexts.get(activity, activity)
        samples[activity] += count
    if not samples:
        return None
    # Ties go to the first in the table, so that the result does not depend on the samples' order.
    activity = max(ACTIVITIES, key=samples.__getitem__)
    share = samples[activity] / stacks.total()
    if share < MIN_SHARE:
        return None
    return NativeWork(activity.description, share, activity.recommendation)


def share_of(profile: Profile, activity: Activity) -> float:
    """Return the share (0 to 1) of the samples that are in an activity.

    A sample also counts if the activity is nested inside another activity.
    """
    stacks = count_by_tags(profile, _activities_of)
    samples = sum(count for stack, count in stacks.items() if activity in stack.tags)
    return samples / max(1, stacks.total())


@lru_cache(maxsize=16384)
def is_garbage_collector(frame: Frame) -> bool:
    """Return whether a function belongs to a runtime's garbage collector."""
    return GARBAGE_COLLECTION in _activities_of(frame)


def _first_by_precedence(stack: StackTags[Activity]) -> Activity:
    return min(stack.tags, key=ACTIVITIES.index)


def _usual_contexts(stacks: Mapping[StackTags[Activity], int]) -> dict[Activity, Activity]:
    """Map each activity to the activity that it usually runs inside, which may be itself.

    This fills in for the callers that truncated stacks have lost. For example, if table scans with
    known callers are mostly part of a sort, scans with truncated stacks count as sorting too.
    """
    contexts = defaultdict[Activity, Counter[Activity]](Counter)
    for stack, count in stacks.items():
        for activity in stack.tags:
            context = _first_by_precedence(stack)
            is_context_known = context is not activity or not stack.is_truncated
            if is_context_known:
                contexts[activity][context] += count
    return {
        activity: max(ACTIVITIES, key=counts.__getitem__) for activity, counts in contexts.items()
    }


@lru_cache(maxsize=20_000)
def _activities_of(frame: Frame) -> frozenset[Activity]:
    if frame.kind is FrameKind.MANAGED:
        return frozenset()  # The application chose this name.
    symbol = strip_clone_suffix(frame.symbol[:_MAX_NAME_LENGTH])
    function = _VERSION_OR_PARAMETERS.sub("", symbol)
    name, is_library, _ = frame.object.partition(".so")
    library = name if is_library else ""
    is_known = _KNOWN_SERVER.fullmatch(frame.object) or _OF_LINKED_LIBRARY.match(function)
    if code_origin(frame) >= CodeOrigin.ENTRY_POINT and not is_known:
        function = ""  # The application's `tree_traverse` is no garbage collector.
    return frozenset(activity for activity in ACTIVITIES if activity.matches(function, library))
