"""Delivers batches in the background, for ``kvtop watch --push``.

One thread writes each batch to the spool. Another sends the oldest ones, and deletes them once the
server has acknowledged them. The caller waits for neither the disk nor the network.
"""

from __future__ import annotations

import errno
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import inf

from kvtop.fleet.clickhouse.address import Destination
from kvtop.fleet.clickhouse.batch import Batch
from kvtop.fleet.clickhouse.client import CONNECT_SECONDS, Client, Credentials
from kvtop.fleet.clickhouse.collect import BatchCutter
from kvtop.fleet.clickhouse.errors import RejectedDataError, StoreError, UnavailableError
from kvtop.fleet.clickhouse.schema import create_tables, drop_expired
from kvtop.fleet.clickhouse.spool import Spool
from kvtop.fleet.clickhouse.write import insert_batches
from kvtop.state.run_state import RunState
from kvtop.util.formatting import as_sentence, plural
from kvtop.util.sanitize import safe_text

SECONDS_TO_FLUSH = 5.0
"""How long kvtop tries to deliver the last batches when it exits."""
_STATEMENT_SECONDS = 60.0
_MAX_SPOOLED_BYTES_PER_INSERT = 250_000
"""Batches are compressed about 20 times, so this keeps an insert's memory small."""
_MAX_RESPONSE_BYTES = 4 << 20
"""The largest real one is a list of hashes, of 320 kB. Parsed JSON can take 60 times its size."""
_TRANSIENT_ERRNOS = errno.EMFILE, errno.ENFILE, errno.ENOMEM
"""After any other error, a file of the spool is given up, so that it cannot block the rest."""
_FIRST_RETRY_SECONDS, _MAX_RETRY_SECONDS = 1.0, 60.0
_MAX_SPREAD_SHARE = 0.5
"""All hosts finish a batch at the same moment, so each waits up to this share of the interval."""
_SECONDS_BETWEEN_EXPIRY_CHECKS = 3600.0


class Pusher:
    """Pushes successive sessions. ``notify`` gets a line whenever delivery fails or recovers."""

    def __init__(
        self,
        destination: Destination,
        credentials: Credentials,
        spool: Spool,
        interval: float,
        notify: Callable[[str], None],
    ) -> None:
        self._destination = destination
        self._client = Client(
            destination.address, credentials, _STATEMENT_SECONDS, _MAX_RESPONSE_BYTES
        )
        self._spool = spool
        self._interval = interval
        self._notify = notify
        self._cutter: BatchCutter | None = None
        self._host = ""

        self._writer = ThreadPoolExecutor(1, "kvtop-spool")
        self._sender = threading.Thread(target=self._keep_sending, name="kvtop-push", daemon=True)
        self._has_work = threading.Event()
        self._is_closing = threading.Event()
        self._has_tables = False
        self._expiry_checked_at = -inf
        self._failure: type[Exception] | None = None
        """The kind of error that was last reported; None while delivery works."""
        self._lost_batches = 0
        """Those that the spool could not keep since the last successful delivery."""

    def start(self) -> None:
        """Create the tables and begin to send. Raises StoreError, unless a server is down."""
        try:
            create_tables(replace(self._client, timeout=CONNECT_SECONDS))
            self._has_tables = True
        except UnavailableError as error:
            self._report_failure(error)
        self._has_work.set()
        self._sender.start()

    def begin_session(self, state: RunState) -> None:
        """Push this run from now on."""
        self._cutter = BatchCutter(state, self._destination, self._interval)
        self._host = state.info.host

    def poll(self, now: float) -> None:
        """Queue the intervals that are complete. Call this about once a second."""
        assert self._cutter is not None
        for batch in self._cutter.complete_batches(now):
            self.submit(batch)

    def end_session(self, now: float) -> None:
        """Queue the rest of the run."""
        assert self._cutter is not None
        for batch in self._cutter.remaining_batches(now):
            self.submit(batch)
        self._cutter = None

    def add_incident(self, unix_time: float, text: str) -> None:
        """Queue a line of the incident log."""
        batch = Batch.empty(self._destination, self._host, unix_time)
        batch.incidents.append({"text": safe_text(text)})
        self.submit(batch)

    def submit(self, batch: Batch) -> None:
        """Queue a batch, and return at once."""
        self._writer.submit(self._store, batch)

    def close(self, seconds: float = SECONDS_TO_FLUSH) -> None:
        """Put all batches on disk, and try for some time to deliver them."""
        self._writer.shutdown()
        self._is_closing.set()
        self._has_work.set()
        self._sender.join(seconds)
        if waiting := len(self._spool):
            self._notify(
                f"Not pushed yet: {plural(waiting, 'batch', 'batches')} in "
                f"{self._spool.directory}, which the next kvtop watch --push will send."
            )

    def _store(self, batch: Batch) -> None:
        try:
            if evicted := self._spool.add(batch):
                self._report_loss(evicted, "The spool is full (--spool-size)")
        except OSError as error:
            self._report_loss(1, f"Cannot write to {self._spool.directory}: {error.strerror}")
        self._has_work.set()

    def _keep_sending(self) -> None:
        retry_seconds = _FIRST_RETRY_SECONDS
        while True:
            self._has_work.wait()
            self._is_closing.wait(random.uniform(0, _MAX_SPREAD_SHARE * self._interval))
            self._has_work.clear()
            is_last_attempt = self._is_closing.is_set()
            try:
                self._send_all()
                retry_seconds = _FIRST_RETRY_SECONDS
            except (StoreError, OSError) as error:
                self._has_tables = False  # The server may come back empty.
                self._report_failure(error)
                self._has_work.set()
                self._is_closing.wait(retry_seconds)
                retry_seconds = min(2 * retry_seconds, _MAX_RETRY_SECONDS)
            if is_last_attempt:
                return

    def _send_all(self) -> None:
        if not self._has_tables:
            create_tables(self._client)
            self._has_tables = True
        while names := self._spool.oldest(_MAX_SPOOLED_BYTES_PER_INSERT):
            self._deliver(names)
        if time.monotonic() - self._expiry_checked_at > _SECONDS_BETWEEN_EXPIRY_CHECKS:
            self._expiry_checked_at = time.monotonic()
            drop_expired(self._client)
        self._report_success()

    def _deliver(self, names: list[str]) -> None:
        """Send batches and delete them. One that is rejected on its own is dropped."""
        try:
            insert_batches(self._client, self._read_batches(names))
        except RejectedDataError as error:
            if len(names) > 1:
                middle = len(names) // 2
                self._deliver(names[:middle])
                self._deliver(names[middle:])
                return
            self._report_loss(1, as_sentence(str(error).removesuffix(".")).removesuffix("."))
        for name in names:
            self._spool.remove(name)

    def _read_batches(self, names: list[str]) -> list[Batch]:
        batches = []
        for name in names:
            try:
                batches.append(self._spool.read(name))
            except FileNotFoundError:
                continue  # It has just made room for a newer one.
            except (OSError, ValueError) as error:
                if isinstance(error, OSError) and error.errno in _TRANSIENT_ERRNOS:
                    raise
                self._spool.remove(name)
                self._report_loss(1, f"{self._spool.directory / name} is damaged")
        return batches

    def _report_failure(self, error: Exception) -> None:
        if type(error) is not self._failure:
            self._failure = type(error)
            reason = as_sentence(str(error).removesuffix("."))
            self._notify(f"{reason} Data waits in {self._spool.directory}.")

    def _report_loss(self, batches: int, reason: str) -> None:
        if not self._lost_batches:
            self._notify(f"{reason}. Some data will not be pushed.")
        self._lost_batches += batches

    def _report_success(self) -> None:
        if self._failure is not None:
            lost = plural(self._lost_batches, "batch was", "batches were")
            outcome = f"{lost} lost" if self._lost_batches else "nothing was lost"
            self._notify(f"Pushing to {self._client.name} has resumed; {outcome}.")
        self._failure, self._lost_batches = None, 0
