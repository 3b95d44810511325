"""ssh's command line, and its failures as sentences with the remedy.

Nothing is installed on the host, and no file is left there. `_COMMAND` runs in its shell, and looks
for a Python. That reads `_BOOT` from standard input, which reads kvtop's modules from there, as a
zip, into an anonymous file (memfd_create(2)). From that it imports and runs the agent.
"""

from __future__ import annotations

import io
import re
import shlex
import zipfile
from collections.abc import Sequence
from pathlib import Path

from kvtop.config.values import Address
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

_PACKAGES = (
    "collectors",
    "config",
    "doctor",
    "events",
    "linux",
    "profile",
    "recording",
    "remote",
    "session",
    "state",
    "symbols",
    "util",
)
MODULES = (
    "*.py",
    "analysis/__init__.py",
    "analysis/wall_time/__init__.py",
    "analysis/wall_time/process_totals.py",
    *(f"{package}/**/*.py" for package in _PACKAGES),
    "workload/*.py",
    *(f"workload/{package}/*.py" for package in ("etcd", "external", "supervisor")),
)
"""Files in kvtop; what the agent imports is among them, and needs no other package."""
OLDEST_PYTHON = (3, 11)
_BOOT = """\
import os, sys
data = sys.stdin.buffer.read({size})
file = os.memfd_create("kvtop", os.MFD_CLOEXEC)
os.write(file, data)
sys.path.insert(0, "/proc/%d/fd/%d" % (os.getpid(), file))
from kvtop.remote.agent import main
main()
"""
# For any login shell: all that is special to one is between single quotes, and none of `!`, `\\`
# or a newline is. In python3's isolated mode nothing that is installed there is in the way.
_COMMAND = (
    "sh -c 'for p in python3 python3.14 python3.13 python3.12 python3.11; do "
    'if "$p" -ISc "import sys;sys.exit(sys.version_info<{oldest})" </dev/null 2>/dev/null; then '
    'exec "$p" -ISBc "import sys;exec(sys.stdin.buffer.read({size}))"; fi; done; '
    'echo "kvtop: no Python, $(python3 --version 2>&1)" >&2; exit {code}\''
)
NO_PYTHON_EXIT = 126


def make_bundle() -> tuple[str, bytes]:
    """Return the command line for the host's shell, and what its standard input begins with."""
    archive = io.BytesIO()
    root = Path(__file__).parent.parent
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as file:
        for pattern in MODULES:
            for path in sorted(root.glob(pattern)):
                file.write(path, f"kvtop/{path.relative_to(root)}")
    data = archive.getvalue()
    boot = _BOOT.format(size=len(data)).encode()
    return _COMMAND.format(oldest=OLDEST_PYTHON, size=len(boot), code=NO_PYTHON_EXIT), boot + data


CONNECT_WITHIN = 10
SSH_OPTIONS = (
    *("-T", "-o", "BatchMode=yes", "-o", f"ConnectTimeout={CONNECT_WITHIN}"),
    *("-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=3"),
    *("-o", "ClearAllForwardings=yes", "-o", "ForwardAgent=no", "-o", "ForwardX11=no"),
)
"""No terminal, no questions under the screen, and a dead connection is noticed within 15 s."""


def ssh_command(program: Sequence[str], address: Address, remote: str, sudo: bool) -> list[str]:
    port = [] if address.port is None else ["-p", str(address.port)]
    command = f"sudo -n {remote}" if sudo else remote
    return [*program, *SSH_OPTIONS, *port, "--", str(address), command]


def manual_command(program: Sequence[str], address: Address) -> str:
    """Return the command with which a user connects by hand."""
    port = [] if address.port is None else ["-p", str(address.port)]
    return shlex.join([*redact.arguments(program), *port, str(address)])


def explain_ssh(program: Sequence[str], address: Address, code: int | None, stderr: str) -> str:
    host, typed = str(address), manual_command(program, address)
    if code == NO_PYTHON_EXIT and (match := re.search(r"kvtop: no Python, (.*)", stderr)):
        version = re.search(r"Python [0-9.]+", match[1])
        oldest = ".".join(map(str, OLDEST_PYTHON))
        which = f"python3 is {version[0]}" if version else "there is no python3"
        return f"kvtop needs Python {oldest} or newer on {host}, where {which}: install one there."
    if match := re.search(r"sudo: (.*)", stderr):
        return (
            f"sudo on {host} does not run kvtop ({safe_text(match[1], 80).rstrip('.')}): allow it "
            "there without a password (NOPASSWD), or log in as root."
        )
    if "memfd_create" in stderr:
        return f"{host} is not a Linux machine, and kvtop's figures come from Linux perf."
    if match := re.search(r"ModuleNotFoundError: No module named '([\w.]+)'", stderr):
        return (
            f"Python on {host} lacks its module {match[1]}: install the whole python3 there, "
            "not only a minimal one."
        )
    if "REMOTE HOST IDENTIFICATION HAS CHANGED" in stderr:
        return (
            f"The host key of {host} is not the one that is known here: find out why, then "
            f"correct known_hosts with ssh-keygen -R {address.host}."
        )
    if "Host key verification failed" in stderr:
        return f"The host key of {host} is not known here: connect once by hand with {typed}."
    if match := re.search(r"Permission denied \(([^)\n]*)\)|Too many authentication", stderr):
        how = f" ({safe_text(match[1], 60)})" if match[1] else ""
        return (
            f"{host} does not let you in{how}, and kvtop asks for no password: install a key with "
            f"ssh-copy-id, unlock yours with ssh-add, and try {typed}."
        )
    if "Could not resolve hostname" in stderr:
        return f"There is no host {safe_text(address.host, 80)}: its name cannot be resolved."
    if match := re.search(
        r"(Connection refused|Connection timed out|No route to host|Network is unreachable)", stderr
    ):
        return f"{host} cannot be reached by ssh: {match[1].lower()}."
    lines = [line for line in stderr.strip().splitlines() if line.strip()]
    last = safe_text(lines[-1].strip(), 120).rstrip(".") if lines else f"exit status {code}"
    return f"ssh to {host} ended: {last}."


def reword(sentence: str, address: Address | str, sudo: bool) -> str:
    """Change a collector's sentence for readers on this machine: they use ssh, not sudo."""
    remedy = "log in as root" if sudo else "add --ssh-sudo, or log in as root"
    text = sentence.replace("start kvtop with sudo", remedy)
    text = text.replace("run kvtop with sudo", remedy)
    return f"On {address}: {text}"
