"""Finds the source lines of compiled functions in which samples were taken.

The samples of a time span go into a temporary perf.data (`recording`). For each function,
``perf script`` prints the addresses at which stacks were in it (`parse_chains`), and addr2line
tells what is there, which may be several functions if some are inlined (`parse_inlined`):

    0x0000000000003013
    find
    /srv/search.h:5          inlined into
    serve
    /srv/store.cc:28
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from io import FileIO
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from kvtop.collectors.perf.pipe import SAMPLE, EventAttr, as_record
from kvtop.collectors.perf.raw_buffer import RawSampleBuffer
from kvtop.events import FunctionLocation, InlinedPath
from kvtop.linux import gateway
from kvtop.linux.confined import share_file
from kvtop.linux.credentials import NOBODY
from kvtop.linux.output_files import existing_directory
from kvtop.linux.subprocesses import Child, Confinement, big_pipe, read_to_end
from kvtop.profile.demangle import MANGLED_PREFIXES
from kvtop.profile.frames import Frame, make_frame
from kvtop.profile.labels import strip_arguments
from kvtop.symbols.elf import ElfFile, is_held_by_kvtop, open_debug_info, read_object
from kvtop.symbols.objects import CodeAddress, debug_file, linked_address
from kvtop.util.sanitize import safe_text

TOOL_SECONDS = 20.0
_MAX_OUTPUT_BYTES = 32 << 20
SourceLocation = tuple[str, int]
"""A source file and a line in it; '' and 0 if unknown."""
UNKNOWN_LOCATION: SourceLocation = ("", 0)
_PLACE = re.compile(r"^(.*):(\d+|\?)(?: \(discriminator \d+\))?$")
_LIBRARY_CODE = re.compile(
    r"^/usr/(include|lib|share|src|local/go)/|^/rustc/|/go/(src|pkg/mod)/|/\.cargo/|/\.rustup/"
)


class AnnotateError(Exception):
    """A function that cannot be annotated: one sentence with the reason."""


@dataclass(frozen=True, slots=True)
class SampleRange:
    """Which samples count: monotonic seconds, both inclusive, and processes (None: all)."""

    start: float
    end: float
    pids: frozenset[int] | None = None


async def find_hottest_lines(
    window: RawSampleBuffer, functions: Mapping[Frame, CodeAddress], span: SampleRange
) -> list[FunctionLocation]:
    """Where in compiled functions the time goes, and in what is inlined into them."""
    if not functions or window.attr is None:
        return []
    async with recording(window, functions.values(), span) as (data, debug_files):
        calls = await find_calls(data, debug_files)
    now = time.monotonic()
    return [
        place for frame, code in functions.items() for place in calls[code].functions(frame, now)
    ]


@asynccontextmanager
async def recording(
    window: RawSampleBuffer, codes: Iterable[CodeAddress], span: SampleRange
) -> AsyncIterator[tuple[Path, dict[CodeAddress, Path | None]]]:
    """Write samples to a perf.data in a directory of its own; find the files of debug symbols."""
    if window.attr is None:
        raise AnnotateError("perf has recorded nothing yet.")
    cut = window.cut(_wanted(window.attr, span))
    with (
        tempfile.TemporaryDirectory(prefix="kvtop-annotate-") as name,
        existing_directory(Path(name)) as output,
        # Waits for the thread at the end: else it would write into a directory that is deleted.
        ThreadPoolExecutor(1) as writer,
    ):
        directory = Path(name)
        data = directory / "perf.data"
        await asyncio.get_running_loop().run_in_executor(writer, cut.write, output, 0.0)
        debug_files = {code: await asyncio.to_thread(debug_file, code) for code in codes}
        for debug in set(filter(None, debug_files.values())):
            # Where perf looks for it.
            build_id = debug.parent.name
            link = directory / ".build-id" / build_id[:2] / build_id[2:] / "debug"
            link.parent.mkdir(parents=True)
            link.symlink_to(debug)
        yield data, debug_files


def _wanted(attr: EventAttr, span: SampleRange) -> Callable[[bytes], bool]:
    start, end = round(span.start * 1e9), round(span.end * 1e9)

    def wanted(sample: bytes) -> bool:
        if as_record(sample).type != SAMPLE:
            return False
        pid, time_ns = attr.pid_and_time(sample)
        return start <= time_ns <= end and (span.pids is None or pid in span.pids)

    return wanted


class Inlined(NamedTuple):
    """A function at an address: the one that perf names there, or one that is inlined into it."""

    symbol: str
    file: str
    line: int


class CallSite(NamedTuple):
    """The address at which a stack was in a function, and what it called there ('' for nothing)."""

    address: int
    callee: str


class Calls(NamedTuple):
    """Where samples were in one function that was on their stacks."""

    chains: Mapping[frozenset[CallSite], int] = {}
    """Samples by where they were: in several places at once if the function is recursive."""
    places: Mapping[int, Sequence[Inlined]] = {}
    """What is at each address, the innermost inlined function first."""

    @property
    def total(self) -> int:
        return sum(self.chains.values())

    def lines(self) -> Counter[SourceLocation]:
        """Samples per line, each counted once however often its stack is in the line."""
        samples_by_place: Counter[SourceLocation] = Counter()
        for calls, count in self.chains.items():
            functions = chain.from_iterable(self.places.get(call.address, ()) for call in calls)
            for place in {(f.file, f.line) for f in functions if f.line}:
                samples_by_place[place] += count
        return samples_by_place

    def functions(self, frame: Frame, now: float) -> list[FunctionLocation]:
        """Return the busiest line of the function itself, and of each that is inlined into it."""
        lines: defaultdict[str, Counter[SourceLocation]] = defaultdict(Counter)
        """Samples per line, by function."""
        paths: Counter[tuple[str, tuple[str, ...]]] = Counter()
        """Samples by what was called there, and by the inlined functions that called it."""
        for calls, count in self.chains.items():
            for address, callee in calls:
                # The function itself, and those that are inlined there from the outermost in.
                own, *inlined = reversed(self.places.get(address) or [Inlined("", "", 0)])
                inlined = [f for f in inlined if f.line and not _LIBRARY_CODE.search(f.file)]
                frames = (make_frame(f.symbol, frame.object) for f in inlined)
                names = [strip_arguments(inner.symbol) for inner in frames]
                for name, function in zip((frame.symbol, *names), (own, *inlined), strict=True):
                    lines[name][function.file, function.line] += count * (function.line > 0)
                paths[callee, tuple(names)] += count
        places = []
        for name, counts in lines.items():
            place = FunctionLocation(now, name, frame.object, *most_frequent(counts), frame.symbol)
            if name == frame.symbol:
                inlined_paths = tuple(InlinedPath(*path, n) for path, n in paths.items())
                place = replace(
                    place, inlined_into="", inlined=inlined_paths if len(lines) > 1 else ()
                )
            places.append(place)
        return [place for place in places if place.line or place.inlined]


def most_frequent(counts: Counter[SourceLocation]) -> SourceLocation:
    return counts.most_common(1)[0][0] if counts else UNKNOWN_LOCATION


async def find_calls(
    data: Path, functions: Mapping[CodeAddress, Path | None]
) -> defaultdict[CodeAddress, Calls]:
    """Find where samples were in each function; ``functions`` have their files of debug symbols."""
    directory = data.parent
    result: defaultdict[CodeAddress, Calls] = defaultdict(Calls)
    printed: dict[tuple[str, ...], str] = {}
    for code, debug in functions.items():
        command = *perf_command("script", debug, code.symbol, directory), "-i", str(data)
        with suppress(AnnotateError):
            if command not in printed:
                options = "-F", "pid,ip,sym,dso", "--no-inline"
                printed[command], _ = await run_tool((*command, *options))
            text = printed[command]
            pid, chains = await asyncio.to_thread(parse_chains, text, code.symbol, code.path)
            addresses = sorted({call.address for calls in chains for call in calls})
            linked = await asyncio.to_thread(linked_addresses, code.path, pid, addresses, code.raw)
            # binutils names an inlined function wrongly when it is asked for it the first time: ask
            # for all addresses twice, and take the second answers.
            twice = 2 * list(linked.values())
            # Not with `pid`: the source files that it names are read with code.pid's permissions.
            answers = await addr2line(code.pid, code.path, debug, twice, "-a", "-i", "-f")
            inlined = parse_inlined(answers)
            result[code] = Calls(chains, dict(zip(linked, inlined[len(linked) :], strict=False)))
    return result


def parse_chains(text: str, symbol: str, path: str) -> tuple[int, Counter[frozenset[CallSite]]]:
    """Return a process that ran the function, and the samples by where they were in it.

    Addresses are as ``perf script`` prints them, but those of callers are in the call itself.
    """
    chains: Counter[frozenset[CallSite]] = Counter()
    last_pid = 0
    line_end = f" {symbol} ({path})"
    for block in text.split("\n\n"):
        if line_end not in block:
            continue
        pid_line, *frames = block.strip("\n").split("\n")
        calls, callee = set(), ""
        for depth, line in enumerate(frames):
            if line.endswith(line_end):
                with suppress(ValueError):
                    address = int(line[: -len(line_end)], 16)
                    calls.add(CallSite(address - (depth > 0), callee))
            _, _, called = line.strip().partition(" ")
            name, _, dso = called.rpartition(" (")
            callee = make_frame(name, dso.removesuffix(")")).symbol
        if calls and pid_line.strip().isdigit():
            last_pid = int(pid_line)
            chains[frozenset(calls)] += 1
    return last_pid, chains


def linked_addresses(path: str, pid: int, addresses: Iterable[int], raw: bool) -> dict[int, int]:
    """Translate addresses that ``perf script`` printed to those that addr2line understands."""

    def look(elf: ElfFile) -> dict[int, int]:
        places = {at: linked_address(elf, CodeAddress(pid, path, at, raw)) for at in addresses}
        return {at: place for at, place in places.items() if place is not None}

    return read_object(pid, path, look) or {}


def parse_inlined(text: str) -> list[list[Inlined]]:
    """Read ``addr2line -a -i -f``: the functions at each address, the innermost inlined first."""
    answers: list[list[str]] = []
    for line in text.splitlines():
        if re.fullmatch(r"0x[0-9a-f]{16}", line):
            answers.append([])
        elif answers:
            answers[-1].append(line)
    return [
        [
            Inlined(safe_text(name), *place)
            for name, place in zip(
                lines[::2], parse_locations("\n".join(lines[1::2])), strict=False
            )
        ]
        for lines in answers
    ]


def parse_locations(text: str) -> list[SourceLocation]:
    """The lines of ``addr2line``, such as ``/srv/store.cc:28`` or ``??:0``."""
    places: list[SourceLocation] = []
    for answer in text.removesuffix("\n").split("\n"):
        match = _PLACE.match(answer)
        known = match is not None and match[1] != "??" and match[2].isascii() and match[2].isdigit()
        places.append(
            (match[1], int(match[2])) if match is not None and known else UNKNOWN_LOCATION
        )
    return places


def perf_command(verb: str, debug: Path | None, symbol: str, directory: Path) -> list[str]:
    """Return the beginning of a command line that lets perf name a function as ``symbol``."""
    if debug is None:
        return ["perf", verb]
    keep_mangled = ["--no-demangle"] if symbol.startswith(MANGLED_PREFIXES) else []
    return ["perf", "--buildid-dir", str(directory), verb, *keep_mangled]


async def addr2line(
    pid: int, path: str, debug: Path | None, addresses: Sequence[int], *options: str
) -> str:
    """Return addr2line's output for linked addresses in an object that a process maps.

    ``debug`` is the object's debug file from debuginfod, if there is one. The result is '' if
    addr2line is missing or the object cannot be opened. Raises AnnotateError on a timeout.
    """
    if not addresses or shutil.which("addr2line") is None or not path.startswith("/"):
        return ""
    credentials = gateway.credentials_for_tools(pid)
    if credentials.uid != 0 and (debug is not None or is_held_by_kvtop(path)):
        # The target did not open this file itself, and its user could trace addr2line to get it.
        credentials = NOBODY

    def open_for_addr2line() -> FileIO:
        with FileIO(open_debug_info(pid, path) if debug is None else debug) as file:
            return FileIO(share_file(file.fileno(), credentials))

    try:
        file = await asyncio.to_thread(open_for_addr2line)
    except OSError:
        return ""
    with file:
        text, _ = await run_tool(
            ["addr2line", *options, "-e", f"/proc/self/fd/{file.fileno()}"],
            "".join(f"{address:x}\n" for address in addresses),
            confinement=Confinement(credentials, (file.fileno(),)),
        )
    return text


async def run_tool(
    command: Sequence[str],
    input_text: str = "",
    timeout: float = TOOL_SECONDS,
    confinement: Confinement | None = None,
) -> tuple[str, str]:
    """Run a tool, and return the start of its stdout and the end of its stderr.

    Raises AnnotateError if the tool is missing or takes longer than ``timeout`` seconds.
    """
    with FileIO(os.memfd_create("kvtop-input"), "r+") as stdin:
        os.pwrite(stdin.fileno(), input_text.encode(), 0)
        reader, writer = big_pipe()
        try:
            with FileIO(reader) as output:
                with FileIO(writer, "w"):
                    child = await Child.spawn(
                        command, stdin=stdin.fileno(), stdout=writer, confinement=confinement
                    )
                async with child, asyncio.timeout(timeout):
                    data = await read_to_end(reader, _MAX_OUTPUT_BYTES)
                    # A tool that has more to say must not wait for us to read it.
                    output.close()
                    await child.wait()
        except TimeoutError:
            raise AnnotateError(f"{command[0]} took longer than {timeout:g} s.") from None
        except FileNotFoundError:
            raise AnnotateError(f"{command[0]} is missing.") from None
    return data.decode("utf-8", "replace"), child.stderr
