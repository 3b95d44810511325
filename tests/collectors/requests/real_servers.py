"""Starts a real server of each protocol on a port of 127.0.0.1."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.collectors.helpers import processes

PHP_FPM = min(map(str, Path("/usr/sbin").glob("php-fpm*")), default="php-fpm")
POSTGRES = max(map(str, Path("/usr/lib/postgresql").glob("*/bin/postgres")), default="postgres")
FPM_CONFIG = """[global]
error_log = /dev/null
[www]
listen = 127.0.0.1:{port}
pm = static
pm.max_children = 8
php_value[display_errors] = 0
php_value[log_errors] = 1
"""
PHP_APP = """<?php
$path = $_SERVER['REQUEST_URI'];
usleep($path == '/batches' ? 250000 - (int) (microtime(true) * 1e6) % 250000 : 30000);
if ($path == '/early') http_response_code(500);
if ($path == '/logged') throw new Exception(str_repeat('a', 500));
echo str_repeat('a', 1000);
if ($path == '/late') { while (@ob_end_flush()); flush(); posix_kill(getmypid(), 9); }
"""


@contextmanager
def php_fpm(directory: Path, port: int) -> Iterator[int]:
    (directory / "index.php").write_text(PHP_APP)
    (directory / "fpm.conf").write_text(FPM_CONFIG.format(port=port))
    with processes([PHP_FPM, "-F", "-R", "-y", str(directory / "fpm.conf")]) as (process,):
        yield process.pid
        process.terminate()
        process.wait()


@contextmanager
def redis(directory: Path, port: int) -> Iterator[int]:
    options = "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory), "--save", ""
    with processes(["redis-server", *options]) as (process,):
        yield process.pid


@contextmanager
def mariadb(directory: Path, port: int) -> Iterator[int]:
    command = [
        *("mariadbd", "--no-defaults", "--user=root", f"--datadir={directory}", f"--port={port}"),
        *(f"--socket={directory}/socket", "--bind-address=127.0.0.1", "--skip-grant-tables"),
        *("--skip-innodb", "--default-storage-engine=MyISAM", "--skip-name-resolve"),
    ]
    with processes(command) as (process,):
        yield process.pid


@contextmanager
def postgres(port: int) -> Iterator[int]:
    """Run PostgreSQL as nobody, because it refuses to run as root."""
    as_nobody = "setpriv", "--reuid=nobody", "--regid=65534", "--clear-groups"
    with tempfile.TemporaryDirectory(dir="/tmp") as data:
        shutil.chown(data, "nobody")
        initdb = str(Path(POSTGRES).with_name("initdb"))
        options = "--no-sync", "--no-locale", "--auth=trust", "--username=postgres", data
        subprocess.run([*as_nobody, initdb, *options], check=True, capture_output=True, cwd=data)
        command = *as_nobody, POSTGRES, "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", data
        with processes(command) as (process,):
            yield process.pid
            process.terminate()
            process.wait()
