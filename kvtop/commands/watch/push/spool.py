"""A bounded queue of batches on disk, one file each, which outlives the process."""

from __future__ import annotations

import re
import threading
import time
from pathlib import Path
from stat import S_ISREG

from kvtop.fleet.clickhouse.batch import RowBatch
from kvtop.linux.output_files import (
    open_own_file,
    prepare_data_directory,
    remove_file,
    replace_durably,
)

_FILE_NAME = re.compile(r"[0-9]{12}-[0-9a-f]{16}\.json\.gz")
"""Matches only the names that `Spool.add` generates: no other file may be sent or deleted."""
_GAP_NOTICE = "gap-notice"


class Spool:
    """Holds batches until they are removed. One thread may add while another reads and removes."""

    def __init__(self, directory: Path, max_bytes: float) -> None:
        self.directory = directory
        self.max_bytes = max_bytes
        self._lock = threading.Lock()
        self._is_open = False
        self._sizes: dict[str, int] = {}
        """The size in bytes of each spool file, by name, oldest first."""

    def __len__(self) -> int:
        return len(self._sizes)

    @property
    def size(self) -> int:
        """The total size of all spooled batches, in bytes."""
        with self._lock:
            return sum(self._sizes.values())

    def open(self) -> None:
        """Create the spool directory if needed, and on the first call index its batches.

        Raises OSError, and may then be called again.
        """
        with self._lock:
            prepare_data_directory(self.directory, hand_over=True)
            if self._is_open:
                return
            for path in sorted(self.directory.iterdir()):
                if _FILE_NAME.fullmatch(path.name) and S_ISREG((entry := path.lstat()).st_mode):
                    self._sizes[path.name] = entry.st_size
            self._is_open = True

    def add(self, batch: RowBatch) -> None:
        """Store a batch durably, even if that exceeds the limit. Raises OSError."""
        self.open()
        # A batch that replaces another has its time and ID, and must be sent after it.
        name, data = f"{batch.time:012}-{time.time_ns():016x}.json.gz", batch.to_bytes()
        with replace_durably(self.directory / name) as file:
            file.write(data)
        with self._lock:
            self._sizes[name] = len(data)

    def set_gap_notice(self, batch: RowBatch | None) -> None:
        """Store the gap notice, or delete it if ``batch`` is None. Raises OSError.

        The notice is a batch that says that data was lost. If this process is killed, the next
        ``kvtop watch --push`` finds the notice and sends it.
        """
        self.open()
        if batch is None:
            remove_file(self.directory / _GAP_NOTICE)
            return
        with replace_durably(self.directory / _GAP_NOTICE) as file:
            file.write(batch.to_bytes())

    def gap_notice(self) -> RowBatch | None:
        """Return the batch stored by `set_gap_notice`, or None if there is none. Raises OSError."""
        self.open()
        try:
            return self.read(_GAP_NOTICE)
        except FileNotFoundError, ValueError:
            return None

    def excess(self) -> list[str]:
        """Return the oldest batches to evict so that the spool fits its size limit.

        The newest batch is never included.
        """
        with self._lock:
            sizes = dict(self._sizes)
        names, total = [], sum(sizes.values())
        for name in list(sizes)[:-1]:
            if total <= self.max_bytes:
                break
            names.append(name)
            total -= sizes[name]
        return names

    def oldest(self, max_bytes: int) -> list[str]:
        """Return the names of the oldest batches that fit in ``max_bytes``.

        At least one is returned, unless the spool is empty.
        """
        names: list[str] = []
        with self._lock:
            for name, size in self._sizes.items():
                max_bytes -= size
                if names and max_bytes < 0:
                    break
                names.append(name)
        return names

    def read(self, name: str) -> RowBatch:
        """Return a batch. Raises OSError or ValueError."""
        with open_own_file(self.directory / name) as file:
            return RowBatch.from_bytes(file.read())

    def remove(self, name: str) -> None:
        """Delete a batch, if it is still there. Raises OSError."""
        with self._lock:
            self._sizes.pop(name, None)
        remove_file(self.directory / name)
