"""Commands, sessions and snapshots of the replicated state."""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Iterator

from kvtop.workload.node import limits
from kvtop.workload.node.limits import MAX_VALUE_BYTES
from kvtop.workload.node.state_machine import MAX_SESSIONS, StateMachine
from kvtop.workload.rpc import kv_pb2 as kv

KEY = b"key"


def _apply(machine: StateMachine, **fields: object) -> kv.Result:
    command = kv.Command(**fields)  # type: ignore[arg-type]
    return kv.Result.FromString(machine.apply_command(command))


def _open_session(machine: StateMachine) -> int:
    return _apply(machine, operation=kv.OPEN_SESSION).client


def test_a_retried_command_returns_the_cached_result_without_running_again() -> None:
    machine = StateMachine()
    append = {"operation": kv.APPEND, "key": KEY, "value": b"x", "client": _open_session(machine)}
    assert _apply(machine, **append, sequence=1).number == 1
    assert _apply(machine, **append, sequence=1).number == 1
    assert _apply(machine, **append, sequence=2).number == 2
    assert _apply(machine, **append, sequence=1).status == kv.INVALID
    assert machine.map.get(KEY) == b"xx"


def test_a_command_of_an_unknown_session_is_not_applied() -> None:
    machine = StateMachine()
    result = _apply(machine, operation=kv.SET, key=KEY, value=b"x", client=9, sequence=1)
    assert result.status == kv.SESSION_EXPIRED
    assert machine.map.get(KEY) is None


def test_the_least_recently_used_session_expires() -> None:
    machine = StateMachine()
    first, second, *others = (_open_session(machine) for _ in range(MAX_SESSIONS))
    put = {"operation": kv.SET, "key": KEY, "value": b"x"}
    _apply(machine, **put, client=first, sequence=1)
    others.append(_open_session(machine))
    assert _apply(machine, **put, client=second, sequence=1).status == kv.SESSION_EXPIRED
    assert _apply(machine, **put, client=first, sequence=2).status == kv.OK
    # Client IDs are never reused, not even after a restart.
    machine = StateMachine.from_snapshot(b"".join(machine.snapshot_chunks()))
    others += [_open_session(machine) for _ in range(MAX_SESSIONS)]
    assert len({first, second, *others}) == 2 * MAX_SESSIONS + 1
    assert _apply(machine, **put, client=first, sequence=2).status == kv.SESSION_EXPIRED


def test_opening_a_session_does_not_iterate_over_all_sessions() -> None:
    class Sessions(OrderedDict[int, tuple[int, bytes]]):
        def __iter__(self) -> Iterator[int]:
            raise AssertionError("opening thousands of sessions would take minutes")

    machine = StateMachine()
    machine._sessions = Sessions()
    assert [_open_session(machine) for _ in range(3)] == [1, 2, 3]


def test_a_value_cannot_grow_without_bound() -> None:
    machine = StateMachine()
    assert (
        _apply(machine, operation=kv.APPEND, key=KEY, value=bytes(MAX_VALUE_BYTES)).status == kv.OK
    )
    assert _apply(machine, operation=kv.APPEND, key=KEY, value=b"5").status == kv.INVALID
    assert machine.map.get(KEY) == bytes(MAX_VALUE_BYTES)


U64, S64 = (0, 1, 2, 2**31, 2**63 - 1, 2**63, 2**64 - 1), (0, 1, -1, 2**63 - 1, -(2**63))
DATA = b"", b"a", b"b", b"1", b"%d" % (2**63 - 1), b"%d" % -(2**63), b"x" * 300
OPERATIONS = kv.Operation.values()


def _random_command(rng: random.Random) -> kv.Command:
    pick = rng.choice
    command = kv.Command(operation=pick(OPERATIONS), key=pick(DATA), value=pick(DATA))  # type: ignore[arg-type]
    if pick((True, False)):
        command.client, command.sequence = pick(U64), pick((*U64, *range(1, 9)))
    if command.operation != kv.DELETE and pick((True, False)):
        command.expected = pick(DATA)
    command.delta = pick(S64)
    command.condition = pick((0, 0, 1, 2, 99))
    command.legacy_keys.append(pick(DATA))
    return command


def test_random_commands_give_the_same_results_with_and_without_a_restart() -> None:
    all_commands = [_random_command(random.Random(seed)) for seed in range(1500)]
    for seed in range(300):
        rng = random.Random(seed)
        machine, restarted = StateMachine(), StateMachine()
        for _ in range(15):
            commands = rng.choices(all_commands, k=rng.randint(1, 3))
            assert isinstance(limits.rejection_reason(commands[0], commands[0].ByteSize()), str)
            results = machine.apply_batch(kv.Batch(commands=commands).SerializeToString())
            assert len(b"".join(map(_checked, results))) < 30_000, seed
            assert [restarted.apply_command(command) for command in commands] == results, seed
            assert _saved(restarted) == _saved(machine), seed
            if rng.random() < 0.3:
                restarted = StateMachine.from_snapshot(_snapshot(restarted))


def _checked(result: bytes) -> bytes:
    kv.Result.FromString(result)
    return result


def _saved(machine: StateMachine) -> tuple[object, ...]:
    """Return the state after a snapshot round trip."""
    saved = StateMachine.from_snapshot(_snapshot(machine))
    return dict(saved.map.scan()), saved._sessions


def _snapshot(machine: StateMachine) -> bytes:
    return b"".join(machine.snapshot_chunks())


def test_a_snapshot_is_unaffected_by_later_writes() -> None:
    machine = StateMachine()
    _apply(machine, operation=kv.SET, key=KEY, value=b"old")
    chunks = machine.snapshot_chunks()
    _apply(machine, operation=kv.SET, key=KEY, value=b"new")
    assert StateMachine.from_snapshot(b"".join(chunks)).map.get(KEY) == b"old"
