"""Switches the BPF program on and off, and reads what it has recorded."""

from __future__ import annotations

import struct
import time

from msgspec import Struct, field

from kvtop.collectors.bpf.program import (
    EXCHANGE_LISTING,
    REQUEST_PROGRAMS,
    UNANSWERED_CHECK,
    load_program,
    own_pid_namespace,
    request_hooks,
)
from kvtop.collectors.privacy import ForeignProcesses
from kvtop.collectors.requests import connects, records
from kvtop.collectors.requests.path_templates import PathTemplates
from kvtop.collectors.requests.prepared_statements import PreparedStatements
from kvtop.collectors.requests.protocols.base import DecodingBudget
from kvtop.collectors.requests.protocols.connections import Connections
from kvtop.collectors.requests.reading import TracerReading, with_foreign_as_followed
from kvtop.collectors.requests.records import CERTAIN, NS, Exchange
from kvtop.collectors.requests.responses import Responses
from kvtop.collectors.requests.streams import RECORD_FRAMES, Streams, StreamSampling
from kvtop.collectors.scheduler.records import (
    RECORD_COARSE_SLICE,
    RECORD_FINE_SLICE,
    process_and_user,
    split_listing,
)
from kvtop.linux.libbpf import BpfObject
from kvtop.linux.process_owner import Privileges

_SCHEDULER_HOOKS = ("switched", "waking")
_LISTING = "list_threads"
_PERMANENT_HOOKS = ("forked", "executed", "exited", _LISTING)
MAX_EXCHANGES_PER_READING = 4000
MAX_SLICES_PER_READING = 20_000
"""Maximum number of thread time slices that one `Tracer.read` returns. It is several times the
expected number, and bounds kvtop's CPU and memory in a burst.
"""
_MAX_RECORDS_PER_READING = 100_000  # More than the ring buffer holds.
_MAX_CPU_SECONDS_TO_LABEL = 0.1  # Per reading. Enough for a thousand ordinary queries.
_MAX_CPU_SECONDS_FOR_FRAMES = 0.25  # Per reading. Over twice what `budget` allows.
_MAX_LISTING_BYTES = 16 << 20  # About 100,000 threads.
_NEVER = 1e10
"""A start time far in the future, which marks tracing as paused. The BPF program treats any state
from before the start time as stale.
"""
_LAUNCHER_HOP = 255
_CLOCK_MONOTONIC_COARSE = 6
"""The ID of the clock whose resolution gives the length of a jiffy."""
_SETTINGS = struct.Struct("=7Q6Ii12x")
_COUNTERS = struct.Struct("=4Q16x")
_U32 = struct.Struct("=I")
_U64 = struct.Struct("=Q")
_ONLY_KEY = _U32.pack(0)


class TracerSettings(Struct):
    """Settings that limit how much the BPF program reports. Durations are in seconds."""

    keep_requests: float = 0.0
    """Requests to a target that take at least this many seconds are always reported. Faster ones
    are sampled."""
    keep_others: float = 0.0
    """Outgoing calls, and requests to the called servers, are always reported if they take at least
    this many seconds."""
    sampled_share: float = 1.0
    """The fraction of requests that are reported together with all of their outgoing calls."""
    min_fine_slice: float = 0.001
    """Minimum length in seconds of a thread's fine-grained time slices, which show where a
    request's time went.
    """
    intervals_per_doubling: int = 100
    """Limits the records for the thread timeline. A wait is reported individually only if it
    reaches a minimum length. That minimum doubles each time this many thread intervals have been
    reported. One record can hold several intervals.
    """
    max_hops: int = 0
    turn: int = 0
    """A counter that advances after each `Tracer.read` call. Mostly idle threads are reported in
    rotation, and this counter selects which ones are next.
    """
    turns: int = 1
    """While a thread stays idle in the same wait, its state is reported once in this many calls of
    `Tracer.read`.
    """
    quiet_turns: int = 1
    """Like `turns`, but for the idle threads that were passed to `Tracer.set_quiet`."""
    life_events: int = 0
    """How many more forks and execs may be reported."""


class ThreadRecords(Struct):
    """The raw records for the thread timeline. They cover only the user's targets."""

    slices: list[bytes] = field(default_factory=list)
    listed: list[tuple[str, bytes]] = field(default_factory=list)
    """The name and the unfinished time slice of each thread that the last poll reported."""
    life_events: list[bytes] = field(default_factory=list)


class Tracer:
    """Controls the BPF tracing program, which starts paused. Not thread-safe. Raises OSError."""

    def __init__(self, use_socket_hooks: bool | None = None) -> None:
        self.settings = TracerSettings()
        self.measures_requests = False
        self.foreign_pids: ForeignProcesses | None = None
        """The targets' descendants that belong to other users. `read` returns their requests like
        those of a server that a target calls, so they are not counted, and are redacted."""
        self.since = _NEVER
        """When the measuring of requests last resumed, in monotonic seconds."""
        self._threads_since = _NEVER
        self._quiet_tids = frozenset[int]()
        self._request_hooks = request_hooks(use_socket_hooks)
        self._exchanges: list[bytes] = []
        self._connections = Connections()
        self._responses = Responses()
        self._frames: list[bytes] = []
        self._frames_budget = DecodingBudget()
        self._streams = Streams(self._frames_budget)
        self._templates = PathTemplates()
        self._statements = PreparedStatements(self._connections.budget)
        self._reading = TracerReading()
        self._thread_records = ThreadRecords()
        self._pid_namespace = own_pid_namespace()
        self._previous_counters: list[tuple[int, ...]] = []
        self._hook_seconds = 0.0

        self._object = bpf = load_program(without=REQUEST_PROGRAMS)
        self._request_object: BpfObject | None = None
        self._settings = bpf.map("settings", _SETTINGS.size)
        self._counters = bpf.map("counters", _COUNTERS.size * bpf.possible_cpus)
        self._watched = bpf.map("watched", _U32.size)
        self._short_responses = bpf.map("short_responses", _U32.size)
        self._privileges = bpf.map("privileges", _U64.size)
        self._connects = bpf.map("connects", connects.COUNTS.size)
        try:
            bpf.open_ring("records")
            self.apply_settings()
            for hook in _PERMANENT_HOOKS:
                bpf.attach(hook)
        except OSError:
            bpf.close()
            raise

    def close(self) -> None:
        """Remove the program from the kernel."""
        if self._request_object is not None:
            self._request_object.close()
        self._object.close()

    def load_request_hooks(self) -> BpfObject:
        """Load the hooks that measure requests, unless they are loaded already.

        They are loaded on demand because verifying them takes twice as long as the rest, and many
        programs never have a socket.
        """
        if self._request_object is None:
            others = {*_SCHEDULER_HOOKS, *_PERMANENT_HOOKS, *REQUEST_PROGRAMS}
            others -= {*self._request_hooks, EXCHANGE_LISTING, UNANSWERED_CHECK}
            self._request_object = load_program(without=others, maps_of=self._object)
        return self._request_object

    @property
    def is_paused(self) -> bool:
        """Whether tracing is paused, so that only forks, execs and exits are reported."""
        return self._threads_since == _NEVER

    def watch(self, *pids: int) -> None:
        """Trace processes, and the children that they start from now on."""
        new = [key for key in map(_U32.pack, pids) if self._watched.get(key) != _U32.pack(0)]
        for key in new:
            self._watched.set(key, _U32.pack(0))
        if new:
            self._list_threads()

    def set_quiet(self, tids: frozenset[int]) -> None:
        """Reduce the reporting on these idle threads.

        The BPF program sums their waits instead of reporting each one, and rarely reports their
        current state.
        """
        quiet = self._object.map("quiet", _U32.size)
        for tid in self._quiet_tids - tids:
            quiet.delete(_U32.pack(tid))
        for tid in tids - self._quiet_tids:
            quiet.set(_U32.pack(tid), _U32.pack(0))
        self._quiet_tids = tids

    def watch_launcher(self, pid: int) -> None:
        """Trace the future children of a process, and the process itself once it calls execve."""
        self._watched.set(_U32.pack(pid), _U32.pack(_LAUNCHER_HOP))

    def apply_settings(self) -> None:
        """Pass `settings` on to the kernel."""
        settings = self.settings
        times = self._threads_since, self.since, settings.keep_requests, settings.keep_others
        sampling = (
            *(round(seconds / NS) for seconds in times),
            round(settings.sampled_share * CERTAIN),
            round(settings.min_fine_slice / NS) if self.measures_requests else 0,
            round(time.clock_getres(_CLOCK_MONOTONIC_COARSE) / NS),
        )
        limits = (
            settings.max_hops,
            settings.turn,
            settings.turns,
            settings.quiet_turns,
            settings.intervals_per_doubling,
            settings.life_events,
        )
        self._settings.set(_ONLY_KEY, _SETTINGS.pack(*sampling, self._pid_namespace, *limits))

    def resume(self, requests: bool = True) -> None:
        """Start tracing threads, and optionally requests.

        Requests that a server read during the pause are never reported.
        """
        self.measures_requests = requests
        if requests:
            request_object = self.load_request_hooks()
            for hook in self._request_hooks:
                request_object.attach(hook)
        for hook in _SCHEDULER_HOOKS:
            self._object.attach(hook)
        self._streams = Streams(self._frames_budget)
        self.since = time.monotonic()
        self._threads_since = min(self._threads_since, self.since)
        self.apply_settings()
        self._list_threads()

    def pause(self) -> None:
        """Detach the frequently called BPF hooks, so that tracing costs nothing."""
        self.since = self._threads_since = _NEVER
        self.apply_settings()
        for hook in _SCHEDULER_HOOKS:
            self._object.detach(hook)
        if self._request_object is not None:
            for hook in self._request_hooks:
                self._request_object.detach(hook)
        # Whatever was measured since the last reading is incomplete.
        self._consume_ring()
        self._exchanges, self._frames = [], []
        self._count(TracerReading())

    def check_unanswered(self) -> int:
        """Return how many requests from before the current pause in tracing still have no response.

        If a request has been answered meanwhile, its end is taken to be the last time at which it
        was known to be unanswered. The next `read` returns the request if that gives a precise
        enough latency.
        """
        return self.load_request_hooks().run(UNANSWERED_CHECK) if self.measures_requests else 0

    def take_hook_seconds(self) -> float:
        """Return the BPF hooks' CPU seconds since the last call, on the CPU that spent the most."""
        self._count(self._reading)
        seconds, self._hook_seconds = self._hook_seconds, 0.0
        return seconds

    def list_all_threads_next(self) -> None:
        """Make the next `read` report the state of all threads, instead of a rotating subset."""
        self.settings.turns = self.settings.quiet_turns = 1
        self.apply_settings()

    def poll_all_threads(self) -> None:
        """Fetch the ring buffer's records and every thread's unfinished time slice."""
        self.list_all_threads_next()
        self._poll()

    def _poll(self) -> None:
        """Fetch the threads' unfinished time slices and the ring buffer's records.

        The ring buffer is read last, so that a slice that ends in between is not missed.
        """
        self._reading.slices_in_progress, self._thread_records.listed = [], []
        for name, data in split_listing(self._list_threads()):
            if data[0] == RECORD_FINE_SLICE:
                self._reading.slices_in_progress.append(data)
            else:
                self._thread_records.listed.append((name, data))
        self._consume_ring()

    def read(
        self, is_last: bool = False, pauses: bool = False, share_of_limit: float = 1.0
    ) -> TracerReading:
        """Fetch and decode the traced requests and calls, with the counts needed for rate limiting.

        With ``is_last``, responses that might still grow are treated as complete. With ``pauses``,
        the hooks are detached before the slow decoding. At most ``share_of_limit`` of
        `MAX_EXCHANGES_PER_READING` are decoded.
        """
        self._count(self._reading)
        if self.measures_requests:
            self.load_request_hooks().run(EXCHANGE_LISTING)
        now = time.monotonic()
        self._poll()
        reading, self._reading = self._reading, TracerReading()
        raw, self._exchanges = self._exchanges, []
        frames, self._frames = self._frames, []
        if pauses:
            self.pause()
        limit = round(share_of_limit * MAX_EXCHANGES_PER_READING)
        self._connections.budget.renew(_MAX_CPU_SECONDS_TO_LABEL)
        exchanges = records.decode_exchanges(raw, now, limit, self._connections)
        self._watch_short_responses(exchanges)
        exchanges = self._responses.settle(exchanges, now, is_last)
        exchanges += self._decode_streams(frames, reading, now, is_last)
        if pauses:
            self._responses.forget_exchanges()
        reading.open_ended = self._named(self._responses.open_ended(now))
        reading.cut_short = self._named([*reading.cut_short, *self._responses.take_cut_short()])
        if self.foreign_pids is not None:
            exchanges = with_foreign_as_followed(exchanges, self.foreign_pids, reading)
        for exchange in self._templates.apply(self._statements.apply(exchanges)):
            (reading.unanswered if exchange.is_unanswered else reading.exchanges).append(exchange)
        served = (
            candidate
            for candidate in reading.exchanges
            if not candidate.is_call and candidate.hop == 0
        )
        reading.renamed_routes = self._templates.renamed_routes(served)
        reading.renamed_routes |= self._statements.renamed_routes()
        del reading.slices[:-MAX_SLICES_PER_READING]
        return reading

    def _named(self, requests: list[Exchange]) -> list[Exchange]:
        """Return the requests of the user's own processes, with the names of their routes."""
        own = [each for each in requests if each.pid not in (self.foreign_pids or ())]
        return self._templates.relabel(self._statements.relabel(own))

    def _watch_short_responses(self, exchanges: list[Exchange]) -> None:
        """Tell the BPF program which responses have not yet reached their Content-Length.

        It then keeps reporting these responses, even while the server sends nothing.
        """
        for exchange in exchanges:
            if exchange.is_short and exchange.is_open and not exchange.is_call:
                self._short_responses.set(_U64.pack(exchange.id), _U32.pack(0))

    def _decode_streams(
        self, frames: list[bytes], reading: TracerReading, now: float, is_last: bool
    ) -> list[Exchange]:
        settings = self.settings
        sampling = StreamSampling(
            settings.keep_requests, settings.keep_others, settings.sampled_share
        )
        self._frames_budget.renew(_MAX_CPU_SECONDS_FOR_FRAMES)
        started = time.thread_time()
        streams = self._streams.decode(frames, now, sampling, is_last)
        reading.responses += streams.responses
        reading.cut_short += streams.cut_short
        reading.frames_cpu_seconds = time.thread_time() - started
        return streams.exchanges

    def privileges_of(self, pid: int) -> Privileges | None:
        """Return what the kernel last saw of a watched process, even if it has exited, or None.

        Any thread may call this, but only one at a time.
        """
        if (entry := self._privileges.get(_U32.pack(pid))) is None:
            return None
        has_gained_access, user = divmod(_U64.unpack(entry)[0], 1 << 32)
        return Privileges(frozenset((user,)), is_elevated=bool(has_gained_access))

    def take_connects(self) -> list[connects.Connects]:
        """Return the attempts to open connections since the previous call."""
        entries = self._connects.take_all(connects.DESTINATION.size, connects.MAX_DESTINATIONS)
        return [connects.decode_connects(key, value) for key, value in entries.items()]

    def take_thread_records(self) -> ThreadRecords:
        """Return and clear the thread records that were fetched since the previous call."""
        taken, self._thread_records = self._thread_records, ThreadRecords()
        return taken

    def _list_threads(self) -> bytes:
        """Return the unfinished time slices that are due. This also discovers existing threads."""
        return b"" if self.is_paused else self._object.iterate(_LISTING, _MAX_LISTING_BYTES)

    def _consume_ring(self) -> None:
        for data in self._object.consume_ring(_MAX_RECORDS_PER_READING):
            if data[0] == RECORD_FINE_SLICE:
                self._reading.slices.append(data)
            elif data[0] <= records.RECORD_CALL:
                self._exchanges.append(data)
            elif data[0] == RECORD_FRAMES:
                self._frames.append(data)
            elif data[0] == RECORD_COARSE_SLICE:
                self._thread_records.slices.append(data)
            else:
                self._thread_records.life_events.append(data)
                if self.foreign_pids is not None:
                    self.foreign_pids.note_user(*process_and_user(data))

    def _count(self, reading: TracerReading) -> None:
        counters = list(_COUNTERS.iter_unpack(self._counters.get(_ONLY_KEY) or b""))
        before = self._previous_counters or [(0, 0, 0, 0)] * len(counters)
        most_hook_ns = 0
        for new, old in zip(counters, before, strict=True):
            hook_ns, responses, lost, skipped = (a - b for a, b in zip(new, old, strict=True))
            most_hook_ns = max(most_hook_ns, hook_ns)
            reading.responses += responses
            reading.lost_records += lost
            # Skipped forks and execs also count during a pause.
            self._reading.skipped_life_events += skipped
        self._hook_seconds += most_hook_ns * NS
        self._previous_counters = counters
