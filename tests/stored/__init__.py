"""Files that a release wrote, and that every later release must open whole. Never rewrite them.

The folder ``3.3`` has:

- ``store.tar.xz``: the data directory of a stopped cluster of three nodes. Each node has a
  snapshot, and later writes in its log.
- ``store.backup``: a backup of that cluster, from before those later writes.
- ``watch.tar.xz``: a directory of ``kvtop watch``, with a segment, an incident and a spool.
- ``clickhouse.sql``: the tables and rows that this spool gave in ClickHouse 18.16.
- ``bench.json``: a result of ``kvtop bench``.

The folder ``recordings`` has cases of the corpus, each named after the release that recorded it.
Those of 1.0 to 2.1 have format 2.2, and that of 3.0 has format 2.3.
"""

import shutil
import tarfile
from pathlib import Path

FILES = Path(__file__).with_name("3.3")


def unpack(name: str, directory: Path) -> None:
    """Copy the files of an archive into ``directory``, as files of the current user."""
    with tarfile.open(FILES / name) as archive:
        for member in archive:
            path = directory / member.name
            if member.isdir():
                path.mkdir(member.mode)
            else:
                with path.open("xb") as file:
                    shutil.copyfileobj(archive.extractfile(member), file)
                path.chmod(member.mode)
