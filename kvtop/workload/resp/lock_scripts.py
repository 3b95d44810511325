"""Emulates the Lua scripts that Redis clients use for distributed locks.

The store has no Lua interpreter. It recognizes a few well-known scripts by their source text and
runs an equivalent command. Every such script takes one key, and the lock's token as its first
argument.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable

from msgspec import Struct

from kvtop.workload.node.expiries import unix_ms
from kvtop.workload.resp.types import CommandError, CommandStep, integer
from kvtop.workload.resp.writes import parse_integer
from kvtop.workload.rpc import kv_pb2 as kv

MAX_SCRIPTS = 1000
"""The size of the script cache. Variations in whitespace give one script unlimited digests."""
MAX_SCRIPT_BYTES = 16 << 10
"""Far more than any known script. Normalizing megabytes would block the event loop for seconds."""
_ADD_TO_TTL = [b"0"]
"""The last argument of redis-py's extend script, if the time is added instead of replaced."""


class _Script(Struct, frozen=True):
    argument_count: int
    build_command: Callable[[bytes, list[bytes]], kv.Command]
    """Takes the key and the script's arguments."""


def _release(key: bytes, args: list[bytes]) -> kv.Command:
    return kv.Command(operation=kv.DELETE, key=key, expected=args[0])


def _extend(key: bytes, args: list[bytes]) -> kv.Command:
    """Extend a lock. ``args`` are the token, the milliseconds and optionally `_ADD_TO_TTL`."""
    command = kv.Command(operation=kv.EXPIRE, key=key, expected=args[0])
    milliseconds = parse_integer(args[1])
    if args[2:] == _ADD_TO_TTL:
        command.delta = milliseconds or 1  # 0 would remove the expiry.
    else:
        command.expires = max(1, unix_ms() + milliseconds)
    return command


def _extend_if_positive(key: bytes, args: list[bytes]) -> kv.Command:
    """Extend a lock, but keep its current TTL if the new one would not be positive."""
    if args[2:] != _ADD_TO_TTL and parse_integer(args[1]) <= 0:
        token = args[0]
        return _extend(key, [token, b"0", *_ADD_TO_TTL])
    return _extend(key, args)


_CHECK_TOKEN = (
    "local token = redis.call('get', KEYS[1]) if not token or token ~= ARGV[1] then return 0 end"
)
_COMPUTE_TTL = (
    f"{_CHECK_TOKEN} local expiration = redis.call('pttl', KEYS[1]) if not expiration then"
    " expiration = 0 end if expiration < 0 then return 0 end local newttl = ARGV[2]"
    " if ARGV[3] == '0' then newttl = ARGV[2] + expiration end"
)
_KNOWN_SCRIPTS = {
    # redis-py's Lock.release
    f"{_CHECK_TOKEN} redis.call('del', KEYS[1]) return 1": _Script(1, _release),
    # redis-py's Lock.extend, in versions 5 and 8
    f"{_COMPUTE_TTL} redis.call('pexpire', KEYS[1], newttl) return 1": _Script(3, _extend),
    f"{_COMPUTE_TTL} if tonumber(newttl) <= 0 then return 1 end"
    " redis.call('pexpire', KEYS[1], newttl) return 1": _Script(3, _extend_if_positive),
    # redis-py's Lock.reacquire, in versions 5 and 8
    f"{_CHECK_TOKEN} redis.call('pexpire', KEYS[1], ARGV[2]) return 1": _Script(2, _extend),
    f"{_CHECK_TOKEN} if tonumber(ARGV[2]) > 0 then redis.call('pexpire', KEYS[1], ARGV[2]) end"
    " return 1": _Script(2, _extend_if_positive),
    # The unlock script from the documentation of SET, which many clients copy
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1])"
    " else return 0 end": _Script(1, _release),
}
"""The supported scripts, by their source text after `_normalize`."""


def _normalize(source: bytes) -> str:
    """Collapse whitespace and replace double quotes with single quotes."""
    return re.sub(r"\s+", " ", source.decode("utf-8", "replace")).strip().replace('"', "'")


class ScriptCache:
    """The scripts that clients have loaded, by SHA-1 digest."""

    def __init__(self) -> None:
        self._scripts: dict[bytes, _Script] = {}

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._scripts

    def load(self, source: bytes) -> bytes:
        """Cache a script and return its digest. Raises CommandError if it is not a known one."""
        script = _KNOWN_SCRIPTS.get(_normalize(source)) if len(source) <= MAX_SCRIPT_BYTES else None
        if script is None:
            raise CommandError("ERR Lua is not supported, except for common lock scripts")
        digest = hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
        if len(self._scripts) < MAX_SCRIPTS:
            self._scripts[digest] = script
        return digest

    def plan(self, digest: bytes, args: list[bytes]) -> CommandStep:
        """Translate ``EVALSHA digest numkeys key arg...``, where ``args`` starts at numkeys."""
        script = self._scripts.get(digest)
        if script is None:
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
        if len(args) != 2 + script.argument_count or args[0] != b"1":
            raise CommandError(f"ERR this script takes 1 key and {script.argument_count} arguments")
        _, key, *script_args = args
        command = script.build_command(key, script_args)
        return CommandStep(key, command, lambda result: integer(result.number))
