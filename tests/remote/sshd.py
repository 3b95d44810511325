"""A private sshd on the loopback interface, with throwaway keys."""

from __future__ import annotations

import getpass
import os
import shlex
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

SSHD = shutil.which("sshd") or "/usr/sbin/sshd"
_CONFIG = """\
ListenAddress {ip}
Port {port}
HostKey {directory}/host
AuthorizedKeysFile {directory}/authorized
PidFile none
StrictModes no
UsePAM no
PasswordAuthentication no
KbdInteractiveAuthentication no
"""
_SSH_CONFIG = """\
IdentityFile {directory}/user
IdentitiesOnly yes
IdentityAgent none
UserKnownHostsFile {directory}/known
GlobalKnownHostsFile /dev/null
StrictHostKeyChecking yes
"""


@dataclass(frozen=True)
class SshServer:
    """A running sshd. ``options`` are the command-line options with which kvtop reaches it."""

    directory: Path
    port: int
    pid: int
    ip: str = "127.0.0.1"

    @property
    def user(self) -> str:
        return getpass.getuser()

    @property
    def address(self) -> str:
        return f"{self.user}@{self.ip}:{self.port}"

    @property
    def ssh(self) -> tuple[str, ...]:
        return "ssh", "-F", str(self.directory / "config")

    @property
    def options(self) -> list[str]:
        return ["--ssh", self.address, "--ssh-command", shlex.join(self.ssh)]


@contextmanager
def sshd(directory: Path, ip: str = "127.0.0.1") -> Iterator[SshServer]:
    """Run an sshd, or skip the test if that is not possible here."""
    if not Path(SSHD).exists() or shutil.which("ssh") is None:
        pytest.skip("openssh-server or openssh-client is not installed")
    for name in ("host", "user"):
        args = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / name)]
        subprocess.run(args, check=True, stdin=subprocess.DEVNULL)
    with socket.create_server((ip, 0)) as probe:
        port = probe.getsockname()[1]
    shutil.copy(directory / "user.pub", directory / "authorized")
    key = (directory / "host.pub").read_text()
    (directory / "known").write_text(f"[{ip}]:{port} {key}")
    (directory / "config").write_text(_SSH_CONFIG.format(directory=directory))
    (directory / "sshd").write_text(_CONFIG.format(directory=directory, ip=ip, port=port))
    if os.geteuid() == 0:
        # sshd needs its privilege separation directory, which normally the service creates.
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    log = directory / "log"
    process = subprocess.Popen(
        [SSHD, "-D", "-E", str(log), "-f", str(directory / "sshd")], stdin=subprocess.DEVNULL
    )
    try:
        deadline = time.monotonic() + 30
        while True:
            try:
                socket.create_connection((ip, port), timeout=1).close()
                break
            except OSError:
                if process.poll() is not None or time.monotonic() > deadline:
                    output = log.read_text() if log.exists() else ""
                    pytest.skip(f"sshd does not start here: {output.strip()[-200:]}")
                time.sleep(0.05)
        yield SshServer(directory, port, process.pid, ip)
    finally:
        process.kill()
        process.wait()
