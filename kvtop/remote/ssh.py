"""Builds the ssh command that starts the agent, and explains why it failed.

Nothing is installed on the host, and no file is left there. The agent starts in three stages:

1. The login shell runs `_COMMAND`, which looks for a recent enough Python.
2. That Python reads `_BOOT` from standard input and executes it.
3. `_BOOT` reads a zip of kvtop's modules from standard input into an anonymous file
   (memfd_create(2)), and imports the agent from there.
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
    "collectors/bpf/*.bpf.o",
    "workload/*.py",
    *(f"workload/{package}/*.py" for package in ("etcd", "external", "supervisor")),
)
"""The files to upload, as globs. Those that the agent imports may use only the standard library."""

OLDEST_PYTHON = (3, 11)
_NO_PYTHON_EXIT_CODE = 126
_BOOT = """\
import os, sys
data = sys.stdin.buffer.read({size})
file = os.memfd_create("kvtop", os.MFD_CLOEXEC)
os.write(file, data)
sys.path.insert(0, "/proc/%d/fd/%d" % (os.getpid(), file))
from kvtop.remote.agent import main
main()
"""
# This has to work in any login shell. So all special characters are inside single quotes, and
# there is no `!`, backslash or newline. Isolated mode (-I) ignores the host's own packages.
_COMMAND = (
    "sh -c 'for p in python3 python3.14 python3.13 python3.12 python3.11; do "
    'if "$p" -ISc "import sys;sys.exit(sys.version_info<{oldest})" </dev/null 2>/dev/null; then '
    'exec "$p" -ISBc "import sys;exec(sys.stdin.buffer.read({size}))"; fi; done; '
    'echo "kvtop: no Python, $(python3 --version 2>&1)" >&2; exit {code}\''
)

_SSH_OPTIONS = (
    # No terminal, and no prompts, which would appear underneath kvtop's screen.
    *("-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10"),
    # Notice a dead connection within 15 seconds.
    *("-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=3"),
    # The host is untrusted, so give it no way back to this machine.
    *("-o", "ClearAllForwardings=yes", "-o", "ForwardAgent=no", "-o", "ForwardX11=no"),
)
_NETWORK_ERRORS = "Connection refused|Connection timed out|No route to host|Network is unreachable"


def make_bundle() -> tuple[str, bytes]:
    """Return the command for the host's shell, and the bytes to send to it first."""
    archive = io.BytesIO()
    root = Path(__file__).parent.parent
    with zipfile.ZipFile(archive, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as file:
        for pattern in MODULES:
            for path in sorted(root.glob(pattern)):
                file.write(path, f"kvtop/{path.relative_to(root)}")
    modules = archive.getvalue()
    boot = _BOOT.format(size=len(modules)).encode()
    command = _COMMAND.format(oldest=OLDEST_PYTHON, size=len(boot), code=_NO_PYTHON_EXIT_CODE)
    return command, boot + modules


def ssh_command(program: Sequence[str], address: Address, remote: str, sudo: bool) -> list[str]:
    """Return the arguments that run the shell command ``remote`` on a host."""
    command = f"sudo -n {remote}" if sudo else remote
    return [*program, *_SSH_OPTIONS, *_port_option(address), "--", str(address), command]


def explain_ssh(program: Sequence[str], address: Address, code: int | None, stderr: str) -> str:
    """Return a message that says why ssh exited and, where it is known, how to fix that."""
    message = _explain_agent_failure(address, code, stderr)
    message = message or _explain_login_failure(program, address, stderr)
    if message:
        return message
    lines = stderr.strip().splitlines()
    detail = safe_text(lines[-1].strip(), 120).rstrip(".") if lines else f"exit status {code}"
    return f"ssh to {address} ended: {detail}."


def reword(message: str, address: Address | str, sudo: bool) -> str:
    """Adapt a collector's message for the local user, for whom running kvtop as root is no fix."""
    hint = "log in as root" if sudo else "add --ssh-sudo, or log in as root"
    for local_hint in ("start kvtop with sudo", "run kvtop with sudo"):
        message = message.replace(local_hint, hint)
    return f"On {address}: {message}"


def _explain_agent_failure(address: Address, code: int | None, stderr: str) -> str | None:
    """Explain failures that happen after a successful login."""
    if code == _NO_PYTHON_EXIT_CODE and (match := re.search(r"kvtop: no Python, (.*)", stderr)):
        version = re.search(r"Python [0-9.]+", match[1])
        found = f"python3 is {version[0]}" if version else "there is no python3"
        oldest = ".".join(map(str, OLDEST_PYTHON))
        return f"kvtop needs Python {oldest} or newer on {address}, where {found}: install it."
    if match := re.search(r"sudo: (.*)", stderr):
        return (
            f"sudo on {address} refused to run kvtop ({safe_text(match[1], 80).rstrip('.')}): "
            "allow it without a password (NOPASSWD), or log in as root."
        )
    if "memfd_create" in stderr:
        return f"{address} is not a Linux machine, and kvtop requires Linux perf."
    if match := re.search(r"ModuleNotFoundError: No module named '([\w.]+)'", stderr):
        return (
            f"Python on {address} lacks the module {match[1]}: install the full python3 package "
            "rather than a minimal one."
        )
    return None


def _explain_login_failure(program: Sequence[str], address: Address, stderr: str) -> str | None:
    """Explain failures to reach the host or to authenticate."""
    manual_login = shlex.join([*redact.arguments(program), *_port_option(address), str(address)])
    if "REMOTE HOST IDENTIFICATION HAS CHANGED" in stderr:
        return (
            f"The host key of {address} has changed: find out why, then remove the old key with "
            f"ssh-keygen -R {address.host}."
        )
    if "Host key verification failed" in stderr:
        return f"The host key of {address} is unknown: connect once by hand with {manual_login}."
    if match := re.search(r"Permission denied \(([^)\n]*)\)|Too many authentication", stderr):
        methods = f" ({safe_text(match[1], 60)})" if match[1] else ""
        return (
            f"{address} refused the login{methods}, and kvtop cannot prompt for a password: "
            f"install a key with ssh-copy-id, unlock it with ssh-add, and test with {manual_login}."
        )
    if "Could not resolve hostname" in stderr:
        return f"The host name {safe_text(address.host, 80)} cannot be resolved."
    if match := re.search(_NETWORK_ERRORS, stderr):
        return f"{address} cannot be reached by ssh: {match[0].lower()}."
    return None


def _port_option(address: Address) -> list[str]:
    return [] if address.port is None else ["-p", str(address.port)]
