"""Serialization of the supervisor's commands and events."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.supervisor import protocol

texts = st.text(max_size=20)
numbers = st.floats(0, 1e9)
counts = st.integers(0, 10**9)
commands = st.one_of(
    st.builds(
        protocol.Start,
        nodes=st.integers(1, 9),
        mix=st.tuples(counts, counts),
        dir=st.none() | texts,
    ),
    st.builds(protocol.Kill, name=texts),
    st.builds(protocol.Tune, heartbeat=counts),
    st.builds(protocol.Stop),
)
events = st.one_of(
    st.builds(protocol.Started, time=numbers, name=texts, kind=texts, pid=counts),
    st.builds(protocol.Exited, time=numbers, name=texts, kind=texts, pid=counts, signal=counts),
    st.builds(protocol.Log, time=numbers, source=texts, level=texts, text=texts),
    st.builds(protocol.Serving, time=numbers, leader=texts, term=counts),
    st.builds(protocol.Stopped, time=numbers),
)


@given(commands)
def test_commands_round_trip(command: protocol.Command) -> None:
    line = protocol.to_json(command)
    assert "\n" not in line
    assert protocol.command_from_json(line) == command


@given(events)
def test_events_round_trip(event: protocol.Event) -> None:
    line = protocol.to_json(event)
    assert "\n" not in line
    assert protocol.event_from_json(line) == event


@pytest.mark.parametrize(
    "line",
    ["", "[]", "7", "{}", '{"cmd":"fly"}', '{"cmd":"kill"}', '{"cmd":"kill","name":1,"x":2}'],
)
def test_bad_lines_are_refused(line: str) -> None:
    with pytest.raises(protocol.ProtocolError):
        protocol.command_from_json(line)


@given(st.binary(max_size=60))
def test_arbitrary_bytes_parse_or_raise_protocol_error(line: bytes) -> None:
    with suppress(protocol.ProtocolError):
        protocol.command_from_json(line)


def test_a_field_of_the_wrong_type_is_refused() -> None:
    with pytest.raises(protocol.ProtocolError, match="name"):
        protocol.command_from_json('{"cmd":"kill","name":1}')


def test_a_directory_whose_name_is_not_utf8_is_passed_on() -> None:
    start = protocol.Start(dir="/data/\udcff")
    assert protocol.command_from_json(protocol.to_json(start)) == start


def test_deeply_nested_json_is_refused() -> None:
    with pytest.raises(protocol.ProtocolError):
        protocol.command_from_json("[" * 100_000)
