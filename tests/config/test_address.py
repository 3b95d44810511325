"""Parsing of ``--ssh`` destinations, which must never inject an ssh option or shell syntax."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.cli.main import build_parser
from kvtop.config.settings import Config, UsageError, load
from kvtop.config.values import Address


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("db1", Address("db1")),
        ("root@db1", Address("db1", "root")),
        ("root@db1.example:2222", Address("db1.example", "root", 2222)),
        ("10.0.0.7:22", Address("10.0.0.7", None, 22)),
        ("::1", Address("::1")),
        ("me@[fe80::1%eth0]:2222", Address("fe80::1%eth0", "me", 2222)),
    ],
)
def test_valid_addresses_are_parsed(text: str, address: Address) -> None:
    assert Address.parse(text) == address


@pytest.mark.parametrize("text", [
    "", "@", "a@", "@b", "-oProxyCommand=x", "a@-oProxyCommand=x", "-l@b", "a b", "a;b", "a\n",
    "$(id)", "a:b", "a:0", "a:65536", "[::1", "[-x]:1", "[]:1", "a@b@c", "[a/b]", "a:1:2x",
])  # fmt: skip
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must"):
        Address.parse(text)


@given(st.text(max_size=20))
def test_an_address_never_contains_an_ssh_option_or_shell_syntax(text: str) -> None:
    try:
        address = Address.parse(text)
    except ValueError:
        return
    assert not str(address).startswith("-") and not address.host.startswith("-")
    assert not set(str(address)) & set(" \t\n\0\"'`$;&|<>()\\*?~#!{}/")


def config(*argv: str, command: tuple[str, ...] = ()) -> Config:
    arguments = build_parser().parse_args(argv)
    arguments.command = command
    return load(arguments, {})


def test_ssh_options_are_parsed() -> None:
    remote = config("--ssh", "root@h:7", "--attach", "1", "--ssh-command", "ssh -i 'a b'")
    assert remote.ssh == (Address("h", "root", 7),) and remote.ssh_command == ("ssh", "-i", "a b")
    assert config("--attach", "1").ssh == () and not remote.ssh_sudo


@pytest.mark.parametrize(
    ("argv", "command", "message"),
    [
        ([], (), "needs a target on h"),
        (["--cluster", "etcd"], (), "needs a target on h"),
        (["--endpoints", "1.2.3.4:5"], (), "--endpoints"),
        (["--attach", "1", "--otlp"], (), "--otlp"),
        ([], ("true",), "-- COMMAND"),
        (["--attach", "1", "--ssh-command", "'"], (), "must be a command"),
        (["--attach", "1", "--ssh-command", " "], (), "must be a command"),
    ],
)
def test_options_that_cannot_work_over_ssh_are_rejected(
    argv: list[str], command: tuple[str, ...], message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        config("--ssh", "h", *argv, command=command)
