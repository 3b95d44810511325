"""The ssh command line, and the messages for its failures."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.perf import errors as perf_errors
from kvtop.collectors.runtimes.driver import collector as driver
from kvtop.collectors.runtimes.python.reader import PYTHON
from kvtop.collectors.targets import attach, rules
from kvtop.config.values import Address
from kvtop.linux.permissions import Permissions
from kvtop.remote.ssh import explain_ssh, make_bundle, reword, ssh_command
from kvtop.session import local

ADDRESS = Address("db1", "me", 2222)


def test_the_host_cannot_be_taken_for_an_option_and_the_command_is_one_argument() -> None:
    command = ssh_command(("ssh", "-i", "key"), ADDRESS, "sh -c 'x'", False)
    assert command[:3] == ["ssh", "-i", "key"] and "BatchMode=yes" in command
    assert command[-5:] == ["-p", "2222", "--", "me@db1", "sh -c 'x'"]
    assert ssh_command(("ssh",), ADDRESS, "sh -c 'x'", True)[-1] == "sudo -n sh -c 'x'"


@pytest.mark.e2e
@pytest.mark.parametrize("shell", ["sh", "bash", "zsh", "fish", "tcsh"])
def test_the_remote_command_works_in_every_login_shell(shell: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"there is no {shell}")
    command, _ = make_bundle()
    program = b"import sys; sys.stdout.write('I run'); sys.exit(7)"
    size = command.partition("read(")[2].partition(")")[0]
    result = subprocess.run(
        [shell, "-c", command], input=program.ljust(int(size)), capture_output=True, check=False
    )
    assert (result.stdout, result.returncode) == (b"I run", 7), result.stderr


@pytest.mark.parametrize(
    ("code", "stderr", "expected"),
    [
        (255, "me@db1: Permission denied (publickey).", "refused the login (publickey)"),
        (255, "Host key verification failed.", "connect once by hand with ssh -p 2222 me@db1"),
        (255, "@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key v", "-R db1"),
        (255, "ssh: Could not resolve hostname db1: Name or", "host name db1 cannot be resolved"),
        (255, "ssh: connect to host db1 port 22: Connection refused", "reached by ssh: connection"),
        (126, "kvtop: no Python, Python 3.6.8", "needs Python 3.11 or newer on me@db1, where pyth"),
        (126, "kvtop: no Python, sh: 1: python3: not found", "there is no python3"),
        (1, "sudo: a password is required", "sudo on me@db1 refused to run kvtop"),
        (1, "AttributeError: module 'os' has no attribute 'memfd_create'", "not a Linux machine"),
        (1, "ModuleNotFoundError: No module named '_ctypes'", "lacks the module _ctypes"),
        (1, "bad \x1b[31m things", r"ssh to me@db1 ended: bad \x1b[31m things."),
    ],
)
def test_known_failures_of_ssh_are_explained(code: int, stderr: str, expected: str) -> None:
    explanation = explain_ssh(("ssh",), ADDRESS, code, stderr)
    assert expected in explanation
    assert explanation.isprintable()
    assert explanation.endswith(".")


def test_no_hint_tells_the_user_to_run_kvtop_with_sudo() -> None:
    user = Permissions(frozenset(), 0, 1000)
    messages = [perf_errors.explain_refusal(0, paranoid, user) for paranoid in (None, 1, 2, 3)]
    messages += [driver.problem_message(PYTHON, ""), perf_errors.tracepoints_unreadable(True)]
    for message in messages:
        assert "add --ssh-sudo" in reword(message, ADDRESS, False)
        assert "kvtop with" not in reword(message, ADDRESS, True)
    # Rewording relies on two fixed phrases, so no other phrasing may occur in the source.
    for module in (attach, rules, local, perf_errors, driver):
        text = " ".join(Path(str(module.__file__)).read_text().replace('"\n', "").split())
        remaining_text = text.replace("start kvtop with sudo", "").replace(
            "run kvtop with sudo", ""
        )
        assert "kvtop with sudo" not in remaining_text
