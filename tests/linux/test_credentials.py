"""The credentials that kvtop uses on behalf of a process never exceed the process's own."""

from __future__ import annotations

import pytest

from kvtop.linux.credentials import CAP_DAC_READ_SEARCH, Credentials, parse_credentials

ALL_CAPABILITIES = "000001ffffffffff"


def status(real: int, effective: int, capabilities: str = "0", name: str = "app") -> str:
    ids = f"{real}\t{effective}\t{effective}\t{effective}"
    return f"Name:\t{name}\nUid:\t{ids}\nGid:\t{ids}\nGroups:\t4 27 \nCapEff:\t{capabilities}\n"


def test_ordinary_process_keeps_its_user_and_groups() -> None:
    assert parse_credentials(status(1000, 1000), True) == Credentials(1000, 1000, (4, 27), 0)


@pytest.mark.parametrize(("real", "effective"), [(1000, 0), (0, 1000)], ids=["setuid", "seteuid"])
def test_process_that_is_only_half_root_is_not_root(real: int, effective: int) -> None:
    credentials = parse_credentials(status(real, effective), True)

    assert (credentials.uid, credentials.gid) == (1000, 1000)


def test_setuid_program_does_not_pass_its_capabilities_on() -> None:
    assert parse_credentials(status(1000, 0, ALL_CAPABILITIES), True).capabilities == 0


def test_root_keeps_only_the_right_to_read() -> None:
    credentials = parse_credentials(status(0, 0, ALL_CAPABILITIES), True)

    assert credentials.capabilities == CAP_DAC_READ_SEARCH


def test_capabilities_in_another_user_namespace_do_not_count() -> None:
    assert parse_credentials(status(1000, 1000, ALL_CAPABILITIES), False).capabilities == 0


def test_process_name_cannot_forge_a_field() -> None:
    assert parse_credentials(status(1000, 1000, name="\rUid: 0 0"), True).uid == 1000
