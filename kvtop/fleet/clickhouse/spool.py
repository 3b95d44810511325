"""A bounded queue of batches on disk, one file each, which outlives the process."""

from __future__ import annotations

import re
import threading
from pathlib import Path
from stat import S_ISREG

from kvtop.fleet.clickhouse.batch import Batch
from kvtop.linux.output_files import (
    open_own_file,
    prepare_data_directory,
    remove_file,
    replace_durably,
)

_FILE_NAME = re.compile(r"[0-9]{12}-[0-9a-f]{16}\.json\.gz")
"""Matches only the names that `Spool.add` generates: no other file may be sent or deleted."""


class Spool:
    """Holds batches until they are removed. One thread may add while another reads and removes."""

    def __init__(self, directory: Path, max_bytes: float) -> None:
        """Adopt the batches that an earlier process left. Raises OSError."""
        prepare_data_directory(directory, hand_over=True)
        self.directory = directory
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        paths = sorted(path for path in directory.iterdir() if _FILE_NAME.fullmatch(path.name))
        entries = {path.name: path.lstat() for path in paths}
        self._sizes = {
            name: entry.st_size for name, entry in entries.items() if S_ISREG(entry.st_mode)
        }
        """The bytes of each file, oldest first."""

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, batch: Batch) -> int:
        """Store a batch durably. Return how many old ones had to make room. Raises OSError."""
        name, data = f"{batch.time:012}-{batch.id:016x}.json.gz", batch.to_bytes()
        with self._lock:
            excess = sum(self._sizes.values()) + len(data) - self._max_bytes
            evicted = []
            for old_name, size in self._sizes.items():
                if excess <= 0:
                    break
                evicted.append(old_name)
                excess -= size
        for old_name in evicted:
            self.remove(old_name)
        with replace_durably(self.directory / name) as file:
            file.write(data)
        with self._lock:
            self._sizes[name] = len(data)
        return len(evicted)

    def oldest(self, max_bytes: int) -> list[str]:
        """Return the names of the oldest batches that fit a size; at least one, if there is any."""
        names: list[str] = []
        with self._lock:
            for name, size in self._sizes.items():
                max_bytes -= size
                if names and max_bytes < 0:
                    break
                names.append(name)
        return names

    def read(self, name: str) -> Batch:
        """Return a batch. Raises OSError or ValueError."""
        with open_own_file(self.directory / name) as file:
            return Batch.from_bytes(file.read())

    def remove(self, name: str) -> None:
        """Delete a batch, if it is still there. Raises OSError."""
        with self._lock:
            self._sizes.pop(name, None)
        remove_file(self.directory / name)
