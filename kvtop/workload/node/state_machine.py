"""The replicated state: the ordered map and the client sessions. Same commands, same state.

A session remembers its last command's result, so that a retry is answered and not repeated
(dissertation, 6.3). Sessions beyond a limit expire, the longest unused first, at the same
command on every node.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from kvtop.workload.node.expiries import MAX_TIME, Expiries
from kvtop.workload.node.limits import MAX_READ, MAX_VALUE, TOO_MUCH
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.storage.pairs import decode_pairs, encode_pairs
from kvtop.workload.storage.skiplist import SkipList

MAX_SESSIONS = 10_000
FREED_AT_ONCE = 2000
"""Keys whose memory is freed in one turn of the loop after CLEAR."""

_SNAPSHOT_HEAD = struct.Struct("<QII")
"""The time of the log, and how many sessions and expiries there are."""
_DONE = kv.Result(status=kv.OK).SerializeToString()
"""Further fields may be added at its end, as protobuf allows."""
_MISMATCH = kv.Result(status=kv.MISMATCH).SerializeToString()


class StateMachine:
    """Applies commands in log order. Results are serialised ``Result`` messages."""

    def __init__(self) -> None:
        self.map = SkipList()
        self.expiries = Expiries()
        self._sessions: OrderedDict[int, tuple[int, bytes]] = OrderedDict()
        self._newest_session = 0
        self._cleared: list[SkipList] = []
        self._room = MAX_READ
        """Bytes of values that the current command may still read or copy."""

    @property
    def sessions(self) -> int:
        return len(self._sessions)

    def apply_data(self, data: bytes) -> list[bytes]:
        """Apply the commands of an entry, and return their results."""
        return [self.apply_command(command) for command in kv.Batch.FromString(data).commands]

    def apply_command(self, command: kv.Command) -> bytes:
        self._room = MAX_READ
        client, operation = command.client, command.operation
        if operation == kv.OPEN_SESSION:
            return self._open_session()
        if not client:
            if operation == kv.REMOVE_EXPIRED:
                self._delete(self.expiries.advance(command.expires))
                return _DONE
            return self._execute(command)
        session = self._sessions.get(client)
        if session is None:
            return kv.Result(status=kv.SESSION_EXPIRED).SerializeToString()
        sequence = command.sequence
        last_sequence, result = session
        if sequence == last_sequence:
            return result
        if sequence < last_sequence:
            return _refused(f"command {sequence} came after {last_sequence}")
        result = self._execute(command)
        self._sessions[client] = (sequence, result)
        self._sessions.move_to_end(client)
        return result

    def free_memory(self) -> None:
        """Free some of the keys that CLEAR removed: a million at once would take a second."""
        if self._cleared:
            self._cleared[-1].delete_first(FREED_AT_ONCE)
            if not self._cleared[-1]:
                self._cleared.pop()

    def get(self, key: bytes, now: int = 0) -> bytes | None:
        """Return the value, or None if the key has ended by ``now`` or by the log's time."""
        if self.expiries.times and self.expiries.is_expired(key, now):
            return None
        return self.map.get(key)

    def scan(
        self, start: bytes, end: bytes | None, now: int
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the pairs from ``start`` to ``end``; None is the value of keys that have ended."""
        if not self.expiries.times:
            return self.map.scan(start, end)
        ended = self.expiries.is_expired
        return ((k, None if ended(k, now) else value) for k, value in self.map.scan(start, end))

    def snapshot_pieces(self) -> Iterator[bytes]:
        """Copy the state now, and yield it as bytes, piece by piece."""
        sessions = list(self._sessions.items())
        times = self.expiries.times.copy()
        return _pieces(sessions, times, self.expiries.log_time, self.map.to_dict())

    @classmethod
    def from_snapshot(cls, data: bytes) -> StateMachine:
        result = cls()
        passed, sessions, expiries = _SNAPSHOT_HEAD.unpack_from(data)
        pairs = decode_pairs(memoryview(data)[_SNAPSHOT_HEAD.size :])
        for client, state in islice(pairs, sessions):
            result._sessions[int.from_bytes(client)] = int.from_bytes(state[:8]), state[8:]
        result._newest_session = max(result._sessions, default=0)
        times = {key: int.from_bytes(when) for key, when in islice(pairs, expiries)}
        result.expiries = Expiries(times, passed)
        result.map = SkipList(pairs)
        return result

    def _open_session(self) -> bytes:
        self._newest_session += 1
        self._sessions[self._newest_session] = (0, _DONE)
        if len(self._sessions) > MAX_SESSIONS:
            self._sessions.popitem(last=False)
        return kv.Result(status=kv.OK, client=self._newest_session).SerializeToString()

    def _execute(self, command: kv.Command) -> bytes:
        operation = command.operation
        if self.expiries.times:
            expired = [*filter(self.expiries.is_expired, (command.key, *command.keys))]
            if expired:
                self._delete(expired)
        if operation == kv.PUT:
            self.map.set(command.key, command.value)
            if self.expiries.times:
                self.expiries.discard(command.key)
            return _DONE
        if operation in (kv.SET, kv.DELETE):
            return self._set_or_delete(command)
        if operation == kv.APPEND:
            return self._append(command)
        if operation == kv.INCREMENT:
            return self._increment(command)
        if operation == kv.PUT_MANY:
            for key, value in zip(command.keys, command.values, strict=False):
                self.map.set(key, value)
                self.expiries.discard(key)
            return _DONE
        if operation == kv.DELETE_MANY:
            return self._delete(command.keys)
        if operation == kv.READ_MANY:
            return self._read(command.keys)
        if operation == kv.TRANSACTION:
            results = [self._execute(step) for step in command.steps]
            return kv.Result(status=kv.OK, results=results).SerializeToString()
        if operation == kv.EXPIRE:
            return self._expire(command)
        if operation == kv.CLEAR:
            if len(self.map) > FREED_AT_ONCE:
                self._cleared.append(self.map)
            self.map, self.expiries = SkipList(), Expiries(log_time=self.expiries.log_time)
            return _DONE
        return _refused("not a step of a transaction")

    def _take_room(self, size: int) -> bool:
        if size > self._room:
            return False
        self._room -= size
        return True

    def _set_or_delete(self, command: kv.Command) -> bytes:
        key = command.key
        old = self.map.get(key)
        if command.return_old and not self._take_room(len(old or b"")):
            return _TOO_MUCH
        if self._is_other(command):
            result = _MISMATCH
        elif command.operation == kv.DELETE:
            result = self._delete((key,))
        else:
            result = self._set(command, old is not None)
        if command.return_old and old is not None:
            result += kv.Result(value=old, present=True).SerializeToString()
        return result

    def _set(self, command: kv.Command, present: bool) -> bytes:
        key, condition = command.key, command.condition
        if command.expires > MAX_TIME:
            return _BAD_TIME
        if condition != kv.ALWAYS and present != (condition == kv.IF_PRESENT):
            return _MISMATCH
        self.map.set(key, command.value)
        if command.expires:
            self.expiries.set(key, command.expires)
        elif not command.keep_expiry:
            self.expiries.discard(key)
        return _DONE

    def _expire(self, command: kv.Command) -> bytes:
        """Let a key end at ``expires``, ``delta`` later or never; ``number`` 1 says it was done."""
        key = command.key
        when = self.expiries.times.get(key)
        if key not in self.map or self._is_other(command):
            return _DONE
        if command.delta or not command.expires:
            if when is None:
                return _DONE
            when = max(1, when + command.delta) if command.delta else 0
        else:
            when = command.expires
        if when > MAX_TIME:
            return _BAD_TIME
        if 0 < when <= self.expiries.log_time:
            self._delete((key,))
        elif when:
            self.expiries.set(key, when)
        else:
            self.expiries.discard(key)
        return kv.Result(status=kv.OK, number=1).SerializeToString()

    def _is_other(self, command: kv.Command) -> bool:
        """Whether the key has another value than the command asks for."""
        return command.HasField("expected") and self.map.get(command.key) != command.expected

    def _append(self, command: kv.Command) -> bytes:
        present = self.map.get(command.key) or b""
        size = len(present) + len(command.value)
        if size > MAX_VALUE:
            return _refused(f"the value would have {size} bytes; {MAX_VALUE} are allowed")
        if not self._take_room(size):
            return _TOO_MUCH
        self.map.set(command.key, present + command.value)
        return kv.Result(status=kv.OK, number=size).SerializeToString()

    def _delete(self, keys: Iterable[bytes]) -> bytes:
        removed = 0
        for key in keys:
            removed += self.map.delete(key)
            self.expiries.discard(key)
        return kv.Result(status=kv.OK if removed else kv.NO_KEY, number=removed).SerializeToString()

    def _increment(self, command: kv.Command) -> bytes:
        present = self.map.get(command.key)
        try:
            number = _parse_integer(present) + command.delta
        except ValueError:
            return _refused("value is not an integer or out of range")
        if not -(2**63) <= number < 2**63:
            return _refused("increment or decrement would overflow")
        self.map.set(command.key, b"%d" % number)
        return kv.Result(status=kv.OK, number=number).SerializeToString()

    def _read(self, keys: Sequence[bytes]) -> bytes:
        """Return the pairs; ``Result.number`` says when the first key expires, 0 for never."""
        pairs = []
        for key in keys:
            value = self.map.get(key)
            if value is not None:
                if not self._take_room(len(key) + len(value)):
                    return _TOO_MUCH
                pairs.append(kv.Pair(key=key, value=value))
        expires = self.expiries.times.get(keys[0], 0) if keys else 0
        return kv.Result(status=kv.OK, pairs=pairs, number=expires).SerializeToString()


def _parse_integer(value: bytes | None) -> int:
    if value is None:
        return 0
    if len(value) > 20:
        raise ValueError
    number = int(value)
    # int() takes more spellings than a counter has; only the canonical one counts.
    if b"%d" % number != value or not -(2**63) <= number < 2**63:
        raise ValueError
    return number


def _refused(message: str) -> bytes:
    return kv.Result(status=kv.INVALID, message=message).SerializeToString()


_TOO_MUCH = _refused(TOO_MUCH)
_BAD_TIME = _refused("invalid expire time")


def _pieces(
    sessions: list[tuple[int, tuple[int, bytes]]],
    expiries: dict[bytes, int],
    passed: int,
    pairs: dict[bytes, bytes],
) -> Iterator[bytes]:
    """Yield a snapshot: its head, then pairs of bytes for sessions, expiries and keys."""
    for key in [key for key, when in expiries.items() if when <= passed]:
        del expiries[key]
        pairs.pop(key, None)
    yield _SNAPSHOT_HEAD.pack(passed, len(sessions), len(expiries))
    states = (
        (client.to_bytes(8), sequence.to_bytes(8) + result)
        for client, (sequence, result) in sessions
    )
    times = ((key, when.to_bytes(8)) for key, when in expiries.items())
    yield from encode_pairs(chain(states, times, pairs.items()))
