"""The replicated state machine: an ordered map, expiry times and client sessions.

Applying a command is deterministic, so replicas that apply the same log have the same state.

Sessions make writes exactly-once (dissertation, section 6.3). A session caches the result of its
latest command, and a retry gets that result instead of being executed again. When there are too
many sessions the least recently used one expires, at the same log index on every replica.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import ClassVar

from msgspec import Struct

from kvtop.workload.node.expiries import MAX_TIME, Expiries
from kvtop.workload.node.limits import MAX_READ_BYTES, MAX_VALUE_BYTES, READ_TOO_LARGE, keys_of
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.storage.pairs import decode_pairs, encode_pairs
from kvtop.workload.storage.skiplist import SkipList

MAX_SESSIONS = 10_000
KEYS_FREED_PER_TICK = 2000
"""After CLEAR, keys are freed in batches. Freeing a million at once would block for a second."""

_INT64 = range(-(2**63), 2**63)
_MAX_INT64_LENGTH = len(str(_INT64.start))

_SNAPSHOT_HEADER = struct.Struct("<QII")
"""The log's time, the number of sessions and the number of expiry times."""
_U64_BYTES = 8

_OK = kv.Result(status=kv.OK).SerializeToString()
_MISMATCH = kv.Result(status=kv.MISMATCH).SerializeToString()

_Session = tuple[int, bytes]
"""The sequence number and the serialized result of a client's latest command."""


class _SizeLimitExceeded(Exception):
    """A command needs more bytes than a limit allows. Raised before the command changes a key."""


class _SavedKey(Struct, frozen=True):
    """The state of a key before a step of a transaction, and the containers that held it.

    CLEAR replaces the containers, so a transaction can touch several generations of them.
    """

    map: SkipList
    expiries: Expiries
    key: bytes
    value: bytes | None
    expires_at: int | None

    def restore(self) -> None:
        """Put the value and the expiry time back."""
        if self.value is None:
            self.map.delete(self.key)
        else:
            self.map.set(self.key, self.value)
        if self.expires_at is None:
            self.expiries.discard(self.key)
        else:
            self.expiries.set(self.key, self.expires_at)


class StateMachine:
    """Applies commands in log order. Results are serialized ``kv.Result`` messages."""

    def __init__(self) -> None:
        self.map = SkipList()
        self.expiries = Expiries()
        self._sessions: OrderedDict[int, _Session] = OrderedDict()
        """Sessions by client ID, least recently used first."""
        self._last_client_id = 0
        self._maps_to_free: list[SkipList | Expiries] = []
        self._read_budget = MAX_READ_BYTES
        """Bytes of values that the current command may still read or copy."""

    @property
    def session_count(self) -> int:
        """The number of open client sessions."""
        return len(self._sessions)

    def apply_batch(self, data: bytes) -> list[bytes]:
        """Apply the serialized ``kv.Batch`` of a log entry and return one result per command."""
        return [self.apply_command(command) for command in kv.Batch.FromString(data).commands]

    def apply_command(self, command: kv.Command) -> bytes:
        """Apply one command, unless it is a retry, and return its result."""
        client, operation = command.client, command.operation
        if operation == kv.OPEN_SESSION:
            return self._open_session()
        if not client:
            if operation == kv.REMOVE_EXPIRED:
                self._delete_keys(self.expiries.advance(command.expires))
                return _OK
            return self._execute_within_limits(command)
        session = self._sessions.get(client)
        if session is None:
            return kv.Result(status=kv.SESSION_EXPIRED).SerializeToString()
        sequence = command.sequence
        last_sequence, last_result = session
        if sequence == last_sequence:
            return last_result
        if sequence < last_sequence:
            return _invalid(f"command {sequence} arrived after command {last_sequence}")
        result = self._execute_within_limits(command)
        self._sessions[client] = (sequence, result)
        self._sessions.move_to_end(client)
        return result

    def free_cleared_keys(self) -> None:
        """Free one batch of the keys that CLEAR removed."""
        if self._maps_to_free:
            self._maps_to_free[-1].delete_first(KEYS_FREED_PER_TICK)
            if not self._maps_to_free[-1]:
                self._maps_to_free.pop()

    def get(self, key: bytes, now: int = 0) -> bytes | None:
        """Return the value of ``key``, or None if it is absent or expired by ``now`` (Unix ms)."""
        if self.expiries.times and self.expiries.is_expired(key, now):
            return None
        return self.map.get(key)

    def scan(
        self, start: bytes, end: bytes | None, now: int
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the pairs with ``start`` <= key < ``end`` in order.

        An expired key has the value None. It is not skipped, so that callers can bound their work.
        """
        pairs = self.map.scan(start, end)
        if not self.expiries.times:
            return pairs
        is_expired = self.expiries.is_expired
        return ((key, None if is_expired(key, now) else value) for key, value in pairs)

    # --- snapshots -----------------------------------------------------------------------------

    def snapshot_chunks(self) -> Iterator[bytes]:
        """Copy the state now, and return an iterator that serializes the copy in any thread."""
        sessions = list(self._sessions.items())
        expiry_times = self.expiries.times.copy()
        return _encode_snapshot(sessions, expiry_times, self.expiries.log_time, self.map.to_dict())

    @classmethod
    def from_snapshot(cls, data: bytes) -> StateMachine:
        """Build a state machine from the joined output of `snapshot_chunks`."""
        machine = cls()
        log_time, session_count, expiry_count = _SNAPSHOT_HEADER.unpack_from(data)
        pairs = decode_pairs(memoryview(data)[_SNAPSHOT_HEADER.size :])
        for client, session in islice(pairs, session_count):
            sequence = int.from_bytes(session[:_U64_BYTES])
            machine._sessions[int.from_bytes(client)] = sequence, session[_U64_BYTES:]
        machine._last_client_id = max(machine._sessions, default=0)
        times = {key: int.from_bytes(expires_at) for key, expires_at in islice(pairs, expiry_count)}
        machine.expiries = Expiries(times, log_time)
        machine.map = SkipList(pairs)
        return machine

    # --- execution -----------------------------------------------------------------------------

    def _open_session(self) -> bytes:
        self._last_client_id += 1
        self._sessions[self._last_client_id] = (0, _OK)
        if len(self._sessions) > MAX_SESSIONS:
            self._sessions.popitem(last=False)
        return kv.Result(status=kv.OK, client=self._last_client_id).SerializeToString()

    def _execute_within_limits(self, command: kv.Command) -> bytes:
        """Execute a top-level command. If it exceeds a size limit, it has no effect."""
        self._read_budget = MAX_READ_BYTES
        try:
            return self._execute(command)
        except _SizeLimitExceeded as error:
            if command.operation == kv.TRANSACTION:
                return _invalid(f"transaction aborted, nothing was changed: {error}")
            return _invalid(str(error))

    def _execute(self, command: kv.Command) -> bytes:
        """Execute a command or a step of a transaction. Raises _SizeLimitExceeded."""
        if self.expiries.times and command.operation != kv.TRANSACTION:
            # Deleting expired keys first lets the handlers ignore expiry.
            expired = [key for key in keys_of(command) if self.expiries.is_expired(key)]
            if expired:
                self._delete_keys(expired)
        handler = self._HANDLERS.get(command.operation)
        if handler is None:
            return _invalid("this operation cannot be part of a transaction")
        return handler(self, command)

    def _charge_read_budget(self, size: int) -> None:
        if size > self._read_budget:
            raise _SizeLimitExceeded(READ_TOO_LARGE)
        self._read_budget -= size

    def _has_unexpected_value(self, command: kv.Command) -> bool:
        return command.HasField("expected") and self.map.get(command.key) != command.expected

    def _delete_keys(self, keys: Iterable[bytes]) -> bytes:
        deleted = 0
        for key in keys:
            if self.map.delete(key):
                deleted += 1
            self.expiries.discard(key)
        return kv.Result(status=kv.OK if deleted else kv.NO_KEY, number=deleted).SerializeToString()

    # --- one handler per operation -------------------------------------------------------------

    def _put(self, command: kv.Command) -> bytes:
        self.map.set(command.key, command.value)
        if self.expiries.times:
            self.expiries.discard(command.key)
        return _OK

    def _put_many(self, command: kv.Command) -> bytes:
        for key, value in zip(command.keys, command.values, strict=False):
            self.map.set(key, value)
            self.expiries.discard(key)
        return _OK

    def _delete_many(self, command: kv.Command) -> bytes:
        return self._delete_keys(command.keys)

    def _set_or_delete(self, command: kv.Command) -> bytes:
        old_value = self.map.get(command.key)
        if command.return_old:
            self._charge_read_budget(len(old_value or b""))
        if self._has_unexpected_value(command):
            result = _MISMATCH
        elif command.operation == kv.DELETE:
            result = self._delete_keys((command.key,))
        else:
            result = self._set(command, is_present=old_value is not None)
        if command.return_old and old_value is not None:
            # Concatenating two protobuf messages merges their fields. The status stays last.
            result = kv.Result(value=old_value, present=True).SerializeToString() + result
        return result

    def _set(self, command: kv.Command, is_present: bool) -> bytes:
        key, condition = command.key, command.condition
        if command.expires > MAX_TIME:
            return _invalid("invalid expire time")
        if condition != kv.ALWAYS and is_present != (condition == kv.IF_PRESENT):
            return _MISMATCH
        self.map.set(key, command.value)
        if command.expires:
            self.expiries.set(key, command.expires)
        elif not command.keep_expiry:
            self.expiries.discard(key)
        return _OK

    def _expire(self, command: kv.Command) -> bytes:
        """Move a key's expiry time by ``delta``, set it to ``expires``, or else remove it.

        The result's ``number`` is 1 if the command took effect, as in Redis.
        """
        key = command.key
        if key not in self.map or self._has_unexpected_value(command):
            return _OK
        old_time = self.expiries.times.get(key)
        if command.expires and not command.delta:
            new_time = command.expires
        elif old_time is None:
            return _OK
        elif command.delta:
            new_time = max(1, old_time + command.delta)
        else:
            new_time = 0
        if new_time > MAX_TIME:
            return _invalid("invalid expire time")
        if new_time == 0:
            self.expiries.discard(key)
        elif new_time <= self.expiries.log_time:
            self._delete_keys((key,))
        else:
            self.expiries.set(key, new_time)
        return kv.Result(status=kv.OK, number=1).SerializeToString()

    def _append(self, command: kv.Command) -> bytes:
        old_value = self.map.get(command.key) or b""
        size = len(old_value) + len(command.value)
        if size > MAX_VALUE_BYTES:
            raise _SizeLimitExceeded(
                f"the value would grow to {size} bytes, and the limit is {MAX_VALUE_BYTES}"
            )
        self._charge_read_budget(size)
        self.map.set(command.key, old_value + command.value)
        return kv.Result(status=kv.OK, number=size).SerializeToString()

    def _increment(self, command: kv.Command) -> bytes:
        number = _parse_counter(self.map.get(command.key))
        if number is None:
            return _invalid("value is not an integer or out of range")
        number += command.delta
        if number not in _INT64:
            return _invalid("increment or decrement would overflow")
        self.map.set(command.key, b"%d" % number)
        return kv.Result(status=kv.OK, number=number).SerializeToString()

    def _read_many(self, command: kv.Command) -> bytes:
        """Return the pairs that exist. ``number`` is the first key's expiry time, or 0."""
        keys = command.keys
        pairs = []
        for key in keys:
            value = self.map.get(key)
            if value is not None:
                self._charge_read_budget(len(key) + len(value))
                pairs.append(kv.Pair(key=key, value=value))
        expires_at = self.expiries.times.get(keys[0], 0) if keys else 0
        return kv.Result(status=kv.OK, pairs=pairs, number=expires_at).SerializeToString()

    def _clear(self, command: kv.Command) -> bytes:
        if len(self.map) > KEYS_FREED_PER_TICK:
            self._maps_to_free += (self.expiries, self.map)
        self.map = SkipList()
        self.expiries = Expiries(log_time=self.expiries.log_time)
        return _OK

    def _transaction(self, command: kv.Command) -> bytes:
        """Execute all steps, or none if one of them exceeds a size limit.

        As in Redis, any other error of a step, such as INCR of a string, is only that step's
        result. The other steps still take effect.
        """
        original_map, original_expiries = self.map, self.expiries
        maps_to_free = len(self._maps_to_free)
        undo_log: list[_SavedKey] = []
        results = []
        try:
            for step in command.steps:
                for key in keys_of(step):
                    value, expires_at = self.map.get(key), self.expiries.times.get(key)
                    undo_log.append(_SavedKey(self.map, self.expiries, key, value, expires_at))
                results.append(self._execute(step))
        except _SizeLimitExceeded:
            for saved_key in reversed(undo_log):
                saved_key.restore()
            self.map, self.expiries = original_map, original_expiries
            del self._maps_to_free[maps_to_free:]
            raise
        return kv.Result(status=kv.OK, results=results).SerializeToString()

    _HANDLERS: ClassVar[dict[int, Callable[[StateMachine, kv.Command], bytes]]] = {
        kv.PUT: _put,
        kv.PUT_MANY: _put_many,
        kv.SET: _set_or_delete,
        kv.DELETE: _set_or_delete,
        kv.DELETE_MANY: _delete_many,
        kv.EXPIRE: _expire,
        kv.APPEND: _append,
        kv.INCREMENT: _increment,
        kv.READ_MANY: _read_many,
        kv.CLEAR: _clear,
        kv.TRANSACTION: _transaction,
    }


def _parse_counter(value: bytes | None) -> int | None:
    """Return the 64-bit integer in ``value``: 0 for an absent key, None if it is no integer."""
    if value is None:
        return 0
    if len(value) > _MAX_INT64_LENGTH:
        return None
    try:
        number = int(value)
    except ValueError:
        return None
    # int() also accepts " 1", "+1", "01" and "1_0". Redis accepts only the canonical form.
    if b"%d" % number != value or number not in _INT64:
        return None
    return number


def _invalid(message: str) -> bytes:
    return kv.Result(status=kv.INVALID, message=message).SerializeToString()


def _encode_snapshot(
    sessions: list[tuple[int, _Session]],
    expiry_times: dict[bytes, int],
    log_time: int,
    values: dict[bytes, bytes],
) -> Iterator[bytes]:
    """Yield the header, then the sessions, the expiry times and the values, all as pairs."""
    expired = [key for key, expires_at in expiry_times.items() if expires_at <= log_time]
    for key in expired:
        del expiry_times[key]
        values.pop(key, None)
    yield _SNAPSHOT_HEADER.pack(log_time, len(sessions), len(expiry_times))
    session_pairs = (
        (client.to_bytes(_U64_BYTES), sequence.to_bytes(_U64_BYTES) + result)
        for client, (sequence, result) in sessions
    )
    expiry_pairs = ((key, time.to_bytes(_U64_BYTES)) for key, time in expiry_times.items())
    yield from encode_pairs(chain(session_pairs, expiry_pairs, values.items()))
