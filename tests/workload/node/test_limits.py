"""Commands that would be too expensive to apply never enter the log."""

from __future__ import annotations

import pytest

from kvtop.workload.node.limits import MAX_KEY_BYTES, MAX_KEYS, TOO_MANY_KEYS, rejection_reason
from kvtop.workload.rpc import kv_pb2 as kv


def transaction(*steps: kv.Command) -> kv.Command:
    """Return a transaction of these steps."""
    return kv.Command(operation=kv.TRANSACTION, steps=steps)


def reason_for(command: kv.Command) -> str:
    """Return why the command is rejected, or ""."""
    return rejection_reason(command, command.ByteSize())


@pytest.mark.parametrize(
    "step",
    [kv.Command(), kv.Command(operation=kv.READ_MANY), kv.Command(operation=kv.PUT, key=b"k")],
    ids=["empty step", "step without keys", "step with a key"],
)
def test_every_step_of_a_transaction_counts_toward_the_key_limit(step: kv.Command) -> None:
    assert reason_for(transaction(*[step] * MAX_KEYS)) == ""
    assert reason_for(transaction(*[step] * (MAX_KEYS + 1))) == TOO_MANY_KEYS


def test_the_keys_of_all_steps_add_up() -> None:
    half = kv.Command(operation=kv.DELETE_MANY, keys=[b""] * (MAX_KEYS // 2 + 1))

    assert reason_for(transaction(half)) == ""
    assert reason_for(transaction(half, half)) == TOO_MANY_KEYS


def test_a_nested_transaction_is_rejected() -> None:
    assert "nested" in reason_for(transaction(transaction()))


def test_an_oversized_key_in_a_step_is_rejected() -> None:
    step = kv.Command(operation=kv.PUT, key=bytes(MAX_KEY_BYTES + 1))

    assert "a key may have" in reason_for(transaction(step))
