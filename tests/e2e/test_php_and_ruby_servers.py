"""A slow route of php-fpm behind nginx, or of puma, is traced to a function and a line."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvtop.workload.supervisor.plan import free_ports
from tests.collectors.helpers import kvtop, processes, read_line
from tests.environment import needs_bpf, needs_tool

pytestmark = [pytest.mark.live, needs_bpf]

PHP_FPM = min(map(str, Path("/usr/sbin").glob("php-fpm*")), default=None)
CLIENT = """
import sys, time, urllib.request
while True:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{sys.argv[1]}/orders/4711").read()
        break
    except OSError:
        time.sleep(0.05)
print(flush=True)
while True:
    urllib.request.urlopen(f"http://127.0.0.1:{sys.argv[1]}/orders/4711").read()
"""
PHP_APP = """<?php
function wait_for_stock() {
    usleep(300000);
}
wait_for_stock();
"""
FPM_CONFIG = """[global]
error_log = /dev/null
[www]
listen = {directory}/fpm.sock
pm = static
pm.max_children = 2
"""
NGINX_CONFIG = """daemon off; master_process off; pid {directory}/nginx.pid; events {{}}
http {{ access_log off; server {{ listen 127.0.0.1:{port}; location / {{
    include /etc/nginx/fastcgi_params;
    fastcgi_param SCRIPT_FILENAME {directory}/index.php;
    fastcgi_pass unix:{directory}/fpm.sock;
}} }} }}
"""
RUBY_APP = """class Shop
  def wait_for_stock
    sleep 0.3
  end
  def call(request) = [200, {}, [wait_for_stock.to_s]]
end
run Shop.new
"""


@contextmanager
def serving(*command: str, cwd: Path) -> Iterator[int]:
    """Run a server within the block. It is asked to stop, so that it ends its workers."""
    with subprocess.Popen(command, cwd=cwd, stdout=subprocess.DEVNULL) as server:
        try:
            yield server.pid
        finally:
            server.terminate()


def first_finding(pid: int, port: int) -> str:
    with processes([sys.executable, "-c", CLIENT, str(port)]) as (client,):
        read_line(client)
        output = kvtop("--attach", str(pid), "--once", "--json", "--duration", "9").stdout
    return str(json.loads(output)["findings"][0]["text"])


@pytest.mark.slow
@needs_tool(str(PHP_FPM or "php-fpm"))
@needs_tool("nginx")
def test_php_fpm_behind_nginx(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    (tmp_path / "index.php").write_text(PHP_APP)
    (tmp_path / "fpm.conf").write_text(FPM_CONFIG.format(directory=tmp_path))
    (tmp_path / "nginx.conf").write_text(NGINX_CONFIG.format(directory=tmp_path, port=port))

    with (
        serving(str(PHP_FPM), "-F", "-R", "-y", str(tmp_path / "fpm.conf"), cwd=tmp_path),
        serving("nginx", "-e", "stderr", "-c", str(tmp_path / "nginx.conf"), cwd=tmp_path) as nginx,
    ):
        text = first_finding(nginx, port)

    assert "GET /orders/{id}" in text
    assert "sleeping in wait_for_stock (index.php:3)" in text


@pytest.mark.slow
@needs_tool("puma")
def test_puma(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    (tmp_path / "config.ru").write_text(RUBY_APP)

    with serving("puma", "-e", "production", "-b", f"tcp://127.0.0.1:{port}", cwd=tmp_path) as puma:
        text = first_finding(puma, port)

    assert "GET /orders/{id}" in text
    assert "% sleeping in Shop#call → Shop#wait_for_stock (config.ru:3)" in text
