"""Asks a helper process for the functions and lines at the addresses of one object.

A large program keeps its helper busy for seconds, so lookups are asynchronous. The helper starts
with the first request, and exits when it is idle. If it crashes, hangs or sends invalid data, the
object gets no further lines, and `DwarfReader.problem` says why.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import threading
import time
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import cast

import msgspec

from kvtop.linux import gateway
from kvtop.linux.credentials import NOBODY
from kvtop.linux.running_children import helper_process
from kvtop.model.events import SourceCall
from kvtop.model.profile.demangle import demangle
from kvtop.model.profile.source_calls import MAX_CALLS_PER_ADDRESS, valid_line
from kvtop.symbols.dwarf.memory import TOTAL_BYTES, MemoryBudget, share_of
from kvtop.symbols.elf import (
    ElfError,
    ElfFile,
    is_held_by_kvtop,
    open_debug_info,
    system_debug_file,
)
from kvtop.symbols.objects import CodeAddress, debug_file
from kvtop.symbols.source_permissions import NAMED_FILES
from kvtop.util.bounded_decoders import load_json
from kvtop.util.helper_start import start_helper
from kvtop.util.process import isolated_python_command
from kvtop.util.sanitize import safe_name, safe_text

MAX_SECONDS_PER_QUESTION = 60.0
"""Timeout for one request to a DWARF helper. The first request takes 7 s for ceph-osd, which has
620 MB of compressed DWARF.
"""
MAX_IDLE_SECONDS = 20.0
"""Idle time after which a DWARF helper exits to free its memory, which is 0.9 GB for ceph-osd."""
MAX_NAME_BYTES = 16 << 20
"""Limit on the total size of one object's distinct names and paths: enough for 100,000 sampled
functions."""
_ADDRESSES_PER_QUESTION = 32
"""Addresses per request to a DWARF helper. Batches are small, so that the hottest addresses are
answered early."""
_MAX_ANSWER_BYTES = 4 << 20
_SECONDS_TO_EXIT = 1.0
_running_helpers = defaultdict[int, threading.Semaphore](lambda: threading.Semaphore(16))
"""Limits the running helpers per target UID, so that one user's hung helpers cannot block another
user's."""
_idle_helpers = threading.Semaphore(12)
"""Limits how many DWARF helpers may stay idle. The limit is below that of `_running_helpers`, so
that idle helpers cannot take every slot and keep other libraries waiting.
"""
_memory = MemoryBudget(TOTAL_BYTES)

_TOO_MANY_NAMES = f"its names and paths need over {MAX_NAME_BYTES >> 20} MB"
_KILLED = "their reader was killed, perhaps for lack of memory; start kvtop again"
_NOT_STARTED = "kvtop could not start their reader"
_TOO_SLOW = "their lookup did not finish; build it with -g1 if it is very large"
_OVERWRITTEN = "its file has been overwritten; restart the program and kvtop"

Calls = tuple[SourceCall, ...]
"""The function at an address, followed by the functions inlined there. Empty if unknown."""
_Answer = list[tuple[str, str, int, bool]] | str
_Message = list[_Answer] | str


class _TooManyNamesError(Exception):
    """An object has exceeded `MAX_NAME_BYTES`."""


class DwarfReader:
    """Looks up addresses in one object's DWARF through a helper process. It is thread-safe."""

    def __init__(
        self, pid: int, elf: ElfFile, is_targets_own: bool, is_from_distribution: bool
    ) -> None:
        """Duplicate the file's descriptor, so that rebuilding the program does not affect lookups.

        The helper process runs as the target's user if that user is root, or if the file was opened
        as that user (``is_targets_own``). Otherwise it runs as nobody. For a target in a container
        or chroot, it always runs as nobody, and cannot open the files that the target's own debug
        information names, because libdw would look for them on the host.
        """
        self.problem = ""
        """Why some addresses have no lines, and what to do; '' if nothing went wrong."""
        self._descriptor = descriptor = os.dup(elf.fileno())
        self._heap_bytes = share_of(elf, is_from_distribution)
        weakref.finalize(self, os.close, descriptor)
        self._modified_at = os.fstat(descriptor).st_mtime_ns
        self._context = gateway.context_of(pid)
        credentials = gateway.credentials_for_tools(pid)
        self._credentials = credentials if is_targets_own or credentials.uid == 0 else NOBODY
        self._may_open_files = is_from_distribution or self._context.shares_root
        self._names: dict[str, str] = {}
        self._name_bytes = 0

        self._changed = threading.Condition()
        """Guards the queue of addresses, the answers and the connection state below."""
        self._unanswered = Counter[int]()
        self._answers: dict[int, Calls] = {}
        self._thread: threading.Thread | None = None
        self._connection: socket.socket | None = None
        self._is_closed = False

    @classmethod
    def open(cls, code: CodeAddress) -> DwarfReader | None:
        """Return a reader for an address's object, or None if it has no line table. Blocks."""
        with suppress(OSError, ElfError):
            if (separate := debug_file(code)) is None:
                with closing(ElfFile(open_debug_info(code.pid, code.path))) as elf:
                    if elf.has_lines():
                        is_targets_own = not is_held_by_kvtop(code.path)
                        return cls(code.pid, elf, is_targets_own, is_from_distribution=False)
                    separate = system_debug_file(elf.build_id())
            with closing(ElfFile(separate)) as elf:
                if elf.has_lines():
                    return cls(code.pid, elf, is_targets_own=False, is_from_distribution=True)
        return None

    @property
    def is_busy(self) -> bool:
        """Whether some address lookups are still pending."""
        return bool(self._unanswered)

    def notice_overwrite(self) -> bool:
        """Return whether the file was overwritten, as by ``cp``, and if so close the reader."""
        is_overwritten = os.fstat(self._descriptor).st_mtime_ns != self._modified_at
        if is_overwritten:
            self._give_up(_OVERWRITTEN)
        return is_overwritten

    def ask(self, addresses: Iterable[int]) -> None:
        """Queue link-time addresses for lookup. The most requested addresses go first."""
        with self._changed:
            self._unanswered.update(addresses)
            if self._is_closed:
                self._give_up()
            elif self._thread is None:
                self._thread = threading.Thread(target=self._serve, name="dwarf", daemon=True)
                self._thread.start()
            self._changed.notify_all()

    def wait(self, timeout: float) -> None:
        """Block until all queued addresses are looked up, or for ``timeout`` seconds at most."""
        with self._changed:
            self._changed.wait_for(lambda: not self._unanswered, timeout)

    def take_answers(self) -> dict[int, Calls]:
        """Return the lookup results that have arrived since the last call, keyed by address."""
        with self._changed:
            answers, self._answers = self._answers, {}
        return answers

    def read_once(self, addresses: Collection[int], timeout: float) -> dict[int, Calls]:
        """Look up addresses, and close the reader.

        Addresses that are not resolved within ``timeout`` seconds get empty answers.
        """
        with closing(self):
            self.ask(addresses)
            self.wait(timeout)
        return self.take_answers()

    def close(self) -> None:
        """Stop the helper. Pending and later addresses get empty answers."""
        with self._changed:
            self._give_up(_TOO_SLOW if self._unanswered else "")
            if self._connection is not None:
                with suppress(OSError):
                    self._connection.shutdown(socket.SHUT_RDWR)

    def _give_up(self, problem: str = "") -> None:
        with self._changed:
            if problem and not self._is_closed:
                self.problem = problem
            self._is_closed = True
            self._answers |= dict.fromkeys(self._unanswered, ())
            self._unanswered.clear()
            self._changed.notify_all()

    def _serve(self) -> None:
        """Run a helper process until it is idle.

        The kernel kills the helper if the calling thread ends.
        """
        try:
            with (
                _running_helpers[self._context.credentials.uid],
                _memory.reserve(self._heap_bytes, self._wake_up),
            ):
                if not self._is_closed:
                    self._run_helper()
        except OSError as error:
            self._give_up(f"{_NOT_STARTED} ({error.strerror})")

    def _wake_up(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def _run_helper(self) -> None:
        with self._connect() as (process, connection):
            is_ready = False
            try:
                _read_answers(connection)
                is_ready = True
                self._ask_until_idle(connection)
            except TimeoutError:
                self._give_up(_TOO_SLOW)
            except _TooManyNamesError:
                self._give_up(_TOO_MANY_NAMES)
            except ConnectionError, msgspec.DecodeError, ValueError:
                self._give_up(self._why_ended(process) if is_ready else _NOT_STARTED)

    def _ask_until_idle(self, connection: socket.socket) -> None:
        while addresses := self._next_question():
            _send(connection, addresses)
            answers = _read_answers(connection)
            if self.notice_overwrite():
                return
            self._accept(dict(zip(addresses, map(self._calls_in, answers), strict=True)))

    def _why_ended(self, process: subprocess.Popen[bytes]) -> str:
        with suppress(subprocess.TimeoutExpired):
            if -process.wait(_SECONDS_TO_EXIT) in (signal.SIGKILL, signal.SIGTERM):
                return _KILLED
        return (
            f"its debug information is damaged, or needs over {self._heap_bytes >> 20:,} MB; "
            "build it again, with -g1 if it is very large"
        )

    @contextmanager
    def _connect(self) -> Iterator[tuple[subprocess.Popen[bytes], socket.socket]]:
        limits = self._heap_bytes, self._credentials, self._may_open_files
        arguments = json.dumps([os.getpid(), self._descriptor, *limits])
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._connection = ours
            command = [*isolated_python_command("kvtop.symbols.dwarf.helper"), arguments]
            process = start_helper(
                command, theirs, answers_on_stdout=True, pass_fds=[self._descriptor]
            )
            theirs.close()
            with helper_process(process):
                yield process, ours

    def _next_question(self) -> list[int]:
        with self._changed:
            if not self._unanswered and _idle_helpers.acquire(blocking=False):
                self._changed.wait_for(
                    lambda: self.is_busy or self._is_closed or _memory.is_short, MAX_IDLE_SECONDS
                )
                _idle_helpers.release()
            if not self._unanswered:
                self._thread = None
            return [address for address, _ in self._unanswered.most_common(_ADDRESSES_PER_QUESTION)]

    def _accept(self, answers: dict[int, Calls]) -> None:
        for file in {call.file for calls in answers.values() for call in calls}:
            if file.startswith("/"):
                NAMED_FILES.add(file, self._context)
        with self._changed:
            self._answers |= answers
            for address in answers:
                del self._unanswered[address]
            self._changed.notify_all()

    def _calls_in(self, answer: _Answer) -> Calls:
        if isinstance(answer, str):
            self.problem = safe_text(answer, 120)
            return ()
        return tuple(
            SourceCall(self._intern(symbol), self._intern(file), valid_line(line), is_one_liner)
            for symbol, file, line, is_one_liner in answer[:MAX_CALLS_PER_ADDRESS]
        )

    def _intern(self, raw: str) -> str:
        name = safe_name(raw)
        if name not in self._names:
            self._name_bytes += len(name.encode())
            if self._name_bytes > MAX_NAME_BYTES:
                raise _TooManyNamesError
        return self._names.setdefault(name, name)


def missing_lines_note(object_name: str, problem: str) -> str:
    """Return a sentence that tells the user why an object has no source lines."""
    return f"{safe_text(object_name.rpartition('/')[2], 40)} lacks source lines: {problem}."


def _send(connection: socket.socket, value: object) -> None:
    connection.settimeout(MAX_SECONDS_PER_QUESTION)
    connection.sendall(json.dumps(value).encode() + b"\n", socket.MSG_NOSIGNAL)


def _read_answers(connection: socket.socket) -> list[_Answer]:
    """Read a helper's answers, serving its demangling requests in the meantime.

    Raises TimeoutError, ConnectionError or DecodeError.
    """
    deadline = time.monotonic() + MAX_SECONDS_PER_QUESTION
    while isinstance(line := _decode_line(_read_line(connection, deadline)), str):
        _send(connection, demangle(line))
    return list(line)


def _decode_line(line: bytearray) -> _Message:
    """Parse a helper's JSON message without msgspec's parser, which rejects surrogates in paths."""
    try:
        return cast(_Message, msgspec.convert(load_json(bytes(line)), _Message))
    except ValueError as error:
        raise msgspec.DecodeError(str(error)) from None


def _read_line(connection: socket.socket, deadline: float) -> bytearray:
    line = bytearray()
    while not line.endswith(b"\n"):
        if (seconds_left := deadline - time.monotonic()) <= 0:
            raise TimeoutError
        connection.settimeout(seconds_left)
        data = connection.recv(1 << 16)
        if not data or len(line) > _MAX_ANSWER_BYTES:
            raise ConnectionError
        line += data
    return line
