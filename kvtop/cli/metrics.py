"""Opens the port of ``--metrics``, for every command that profiles."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from msgspec.structs import replace

from kvtop.config.fault_isolation import Safeguard
from kvtop.config.settings import Config, UsageError
lazy from kvtop.fleet.prometheus.exporter import Exporter
lazy from kvtop.fleet.prometheus.server import MetricsServer
lazy from kvtop.fleet.prometheus.snapshot import MetricsSnapshot
lazy from kvtop.fleet.push_status import PushStatus

_RETRY_SECONDS = 2.0
"""Seconds between attempts to open the metrics port."""


@contextmanager
def serving_metrics(
    config: Config,
    notify: Callable[[str], None] | None = None,
    push_status: Callable[[], PushStatus] | None = None,
) -> Iterator[Exporter | None]:
    """Serve metrics within the block, and yield their exporter, or None without ``--metrics``.

    With ``notify``, a port that cannot be opened is reported and retried instead of raising.

    Raises:
        UsageError: The port cannot be opened.
    """
    address = config.metrics
    if address is None:
        yield None
        return
    exporter = Exporter()

    def latest() -> MetricsSnapshot:
        # Pushing goes on between sessions, when the exporter publishes nothing.
        return replace(exporter.snapshot, push=None if push_status is None else push_status())

    def listen() -> MetricsServer:
        try:
            return MetricsServer(address, latest)
        except OSError as error:
            raise UsageError(f"--metrics: cannot listen on {address}: {_explain(error)}.") from None

    with closing(listen()) if notify is None else closing(_RetryingListener(listen, notify)):
        yield exporter


class _RetryingListener:
    def __init__(self, listen: Callable[[], MetricsServer], notify: Callable[[str], None]) -> None:
        self._listen = listen
        self._notify = notify
        self._safeguard = Safeguard("Recording without metrics, and retrying", notify)
        self._server: MetricsServer | None = None
        self._is_closing = threading.Event()
        self._try_to_listen()
        self._thread = threading.Thread(target=self._retry, name="metrics-port", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_closing.set()
        self._thread.join()
        if self._server is not None:
            self._server.close()

    def _try_to_listen(self) -> None:
        with self._safeguard:
            self._server = self._listen()
            if self._safeguard.has_failed:
                self._notify(f"Metrics are now served on port {self._server.port}.")

    def _retry(self) -> None:
        while self._server is None and not self._is_closing.wait(_RETRY_SECONDS):
            self._try_to_listen()


def _explain(error: OSError) -> str:
    match error.errno:
        case errno.EADDRINUSE:
            return "the port is in use; choose another one, or free it"
        case errno.EACCES:
            return "permission denied; choose a port above 1023"
        case errno.EADDRNOTAVAIL | errno.EAFNOSUPPORT:
            return "this machine has no such address; choose one that `ip address` lists"
        case _:
            return os.strerror(error.errno or errno.EINVAL)
