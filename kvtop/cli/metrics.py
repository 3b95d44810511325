"""Opens the port of ``--metrics``, for every command that profiles."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from kvtop.config.settings import Config, UsageError

if TYPE_CHECKING:
    from kvtop.fleet.prometheus.exporter import Exporter


@contextmanager
def serving_metrics(config: Config) -> Iterator[Exporter | None]:
    """Serve metrics within the block, and yield their exporter; None without ``--metrics``.

    Raises:
        UsageError: The port cannot be opened.
    """
    address = config.metrics
    if address is None:
        yield None
        return
    # These are slow to import.
    from kvtop.fleet.prometheus.exporter import Exporter
    from kvtop.fleet.prometheus.server import MetricsServer

    exporter = Exporter()
    try:
        server = MetricsServer(address, lambda: exporter.snapshot)
    except OSError as error:
        raise UsageError(f"--metrics: cannot listen on {address}: {_explain(error)}.") from None
    with closing(server):
        yield exporter


def _explain(error: OSError) -> str:
    """Return why a port could not be opened, and the fix."""
    match error.errno:
        case errno.EADDRINUSE:
            return "the port is in use; choose another one"
        case errno.EACCES:
            return "permission denied; choose a port above 1023"
        case errno.EADDRNOTAVAIL | errno.EAFNOSUPPORT:
            return "this machine has no such address; choose one that `ip address` lists"
        case _:
            return os.strerror(error.errno or errno.EINVAL)
