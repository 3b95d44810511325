"""Tests that a recording leaks nothing private about root's server that a user's program calls."""

from __future__ import annotations

import subprocess
import zlib
from pathlib import Path
from typing import Any

import pytest

from kvtop.collectors.privacy import PRIVATE
from kvtop.formats.recording.exchanges import EXCHANGES
from tests.collectors.helpers import KVTOP, processes, read_line, until
from tests.environment import needs_bpf, needs_perf
from tests.security.attacker import Sandbox

pytestmark = pytest.mark.live

SERVER = """
import http.server, time, urllib.request
def {function}():
    {body}
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        {function}()
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n")
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(f"http://127.0.0.1:{{server.server_port}}", flush=True)
server.serve_forever()
"""
FETCH = "urllib.request.urlopen('{}').read()"
CLIENT = f"import urllib.request\nprint()\nwhile True: {FETCH}"


def serve(sandbox: Sandbox, script: Path, body: str, **options: Any) -> tuple[int, str]:
    """Start a server whose function is named after its script; return its PID and URL."""
    script.write_text(SERVER.format(function=script.stem, body=body))
    script.chmod(0o644)
    process = sandbox.start("python3", script, stderr=subprocess.DEVNULL, **options)
    return process.pid, read_line(process).decode().strip()


def text_so_far(recording: Path) -> str:
    data, text = recording.read_bytes() if recording.exists() else b"", b""
    while data:
        member = zlib.decompressobj(zlib.MAX_WBITS | 16)
        text += member.decompress(data)
        data = member.unused_data
    return text.decode(errors="replace")


@pytest.mark.slow
@needs_perf
@needs_bpf
async def test_a_recording_has_neither_its_source_nor_its_other_clients(sandbox: Sandbox) -> None:
    secret_line = f"time.sleep(0.1)  # {sandbox.secret}"
    _, service = serve(sandbox, sandbox.root_only / "sign_bill.py", secret_line, user=0, group=0)
    target, shop = serve(sandbox, sandbox.attacker_home / "shop.py", FETCH.format(f"{service}/own"))
    sandbox.start_python(CLIENT.format(f"{service}/other-customer"), user=0, group=0)
    sandbox.start_python(CLIENT.format(shop))
    recording = sandbox.root_only / "run.kvtop"

    def has_followed() -> bool:
        # Source text is read in the background, after the first sample that refers to it.
        after_sample = text_so_far(recording).partition('"sign_bill"')[2]
        return after_sample.count(f'["{EXCHANGES}"') >= 2

    options = ["--once", "--duration", "120", "--record", str(recording)]
    with processes([*KVTOP, *options, str(target)]) as (kvtop,):
        await until(has_followed)
        kvtop.terminate()
        kvtop.communicate()

    text = text_so_far(recording)
    assert sandbox.secret not in text
    assert "other-customer" not in text
    assert "GET /own" in text
    assert PRIVATE in text
