"""Recognises the few Lua scripts with which Redis clients keep locks by their text: no Lua runs."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable

from kvtop.workload.node.expiries import unix_ms
from kvtop.workload.resp.types import CommandError, CommandStep, integer
from kvtop.workload.resp.writes import parse_integer
from kvtop.workload.rpc import kv_pb2 as kv

MAX_SCRIPTS = 1000
"""Texts that are remembered: the same script may be written in many ways."""
_TOKEN = (
    "local token = redis.call('get', KEYS[1]) if not token or token ~= ARGV[1] then return 0 end"
)


def _release(key: bytes, words: list[bytes]) -> kv.Command:
    return kv.Command(operation=kv.DELETE, key=key, expected=words[0])


def _extend(key: bytes, words: list[bytes]) -> kv.Command:
    """``words``: the token, milliseconds, and 0 if they are added to what is left."""
    command = kv.Command(operation=kv.EXPIRE, key=key, expected=words[0])
    number = parse_integer(words[1])
    if words[2:] == [b"0"]:
        command.delta = number or 1  # 0 would remove the expiry
    else:
        command.expires = max(1, unix_ms() + number)
    return command


def _extend_or_keep(key: bytes, words: list[bytes]) -> kv.Command:
    """Plan an extension by a script that ignores a time that has passed."""
    if words[2:] != [b"0"] and parse_integer(words[1]) <= 0:
        words = [words[0], b"0", b"0"]
    return _extend(key, words)


Make = Callable[[bytes, list[bytes]], kv.Command]
_EXTEND = (
    f"{_TOKEN} local expiration = redis.call('pttl', KEYS[1]) if not expiration then"
    " expiration = 0 end if expiration < 0 then return 0 end local newttl = ARGV[2]"
    " if ARGV[3] == '0' then newttl = ARGV[2] + expiration end"
)
_KNOWN: dict[str, tuple[int, Make]] = {
    # redis-py's Lock, of version 5 and of version 8
    f"{_TOKEN} redis.call('del', KEYS[1]) return 1": (1, _release),
    f"{_EXTEND} redis.call('pexpire', KEYS[1], newttl) return 1": (3, _extend),
    f"{_EXTEND} if tonumber(newttl) <= 0 then return 1 end"
    " redis.call('pexpire', KEYS[1], newttl) return 1": (3, _extend_or_keep),
    f"{_TOKEN} redis.call('pexpire', KEYS[1], ARGV[2]) return 1": (2, _extend),
    f"{_TOKEN} if tonumber(ARGV[2]) > 0 then redis.call('pexpire', KEYS[1], ARGV[2]) end"
    " return 1": (2, _extend_or_keep),
    # The documentation of SET, and the clients that follow it
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1])"
    " else return 0 end": (1, _release),
}
"""Number of arguments and command of each script, whose white space and quotes are unified."""


class Scripts:
    def __init__(self) -> None:
        self._by_digest: dict[bytes, tuple[int, Make]] = {}

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._by_digest

    def load(self, text: bytes) -> bytes:
        """Return the digest by which a client calls the script. Raises CommandError."""
        plain = re.sub(r"\s+", " ", text.decode("utf-8", "replace")).strip().replace('"', "'")
        if plain not in _KNOWN:
            raise CommandError("ERR Lua is not supported, only the scripts of common locks are")
        digest = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
        if len(self._by_digest) < MAX_SCRIPTS:
            self._by_digest[digest] = _KNOWN[plain]
        return digest

    def plan(self, digest: bytes, words: list[bytes]) -> CommandStep:
        """``words``: the number of keys, the keys and the arguments."""
        if digest not in self._by_digest:
            raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
        count, make = self._by_digest[digest]
        if len(words) != count + 2 or words[0] != b"1":
            raise CommandError(f"ERR this script takes 1 key and {count} arguments")
        command = make(words[1], words[2:])
        return CommandStep(words[1], command, lambda result: integer(result.number))
