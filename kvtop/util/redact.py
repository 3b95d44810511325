"""Hides secrets in command lines, URLs and log lines, and literals in SQL.

These are the rules of `kvtop.model.text_filter`, which applies them to every event. Collectors call
them only before they truncate a text or join arguments, which would disguise a secret. All rules
leave redacted text unchanged.

A secret is recognized by the name or option in front of it, by a well-known prefix, by its shape,
or by being the value of a variable such as DB_PASSWORD.

The input is attacker-controlled, so the work is linear in its length: patterns use possessive or
bounded repetition, and a secret is skipped once it has been found.

The only state is the switch behind ``--no-redact``, and the secrets that have been learned.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import lru_cache

from kvtop.util.token_shapes import Span, is_random_word, is_token_after, random_spans

HIDDEN = "***"
SQL_PLACEHOLDER = "?"
MAX_LENGTH = 32_768
"""The most characters of a text to redact, enough for a Java class path. The rest is dropped."""
_MIN_ECHOED_LENGTH = 4  # hiding every occurrence of a shorter value would garble ordinary output
_MAX_CACHED_LENGTH = 300
_SMALL_NUMBER = re.compile(r"\d{1,5}")
_COLOR = re.compile(r"\x1b\[[\d;]{0,40}+m")
"""Matches ANSI color codes, which loggers put between a name and its value."""

_MAX_LEARNED_SECRETS = 200
_MAX_LEARNED_LENGTH = 1000
_MIN_LENGTH_IF_QUALIFIED = 12
_DISTINCTIVE = re.compile(r"(?=.*[^\W\d_])(?=.*[\d\W]).{6,}|.{12,}", re.DOTALL)
"""Matches a secret that is unlikely to occur by chance. A password such as "postgres" is also the
name of a program, so it is hidden only where it is a whole argument."""

_enabled = True
_learned: tuple[str, ...] = ()
_distinctive: tuple[str, ...] = ()


def set_enabled(enabled: bool) -> None:
    """Turn redaction on or off for this process. It is on by default."""
    global _enabled
    _enabled = enabled


def is_enabled() -> bool:
    """Return whether redaction is on."""
    return _enabled


def learn(secrets: Iterable[str]) -> None:
    """Hide these values from now on, because a program may print them or pass them to others."""
    global _learned, _distinctive
    new = (secret[:_MAX_LEARNED_LENGTH] for secret in secrets)
    learned = tuple(dict.fromkeys((*_learned, *new)))[-_MAX_LEARNED_SECRETS:]
    if learned != _learned:
        _learned, _distinctive = learned, tuple(filter(_DISTINCTIVE.fullmatch, learned))
        _redacted_text.cache_clear()


def secrets_of_environment(environment: Mapping[str, str]) -> list[str]:
    """Return the values of variables such as DB_PASSWORD, and the passwords in URLs."""
    secrets = []
    for name, value in environment.items():
        secrets += [value[start:end] for start, end in _url_credentials(value[:MAX_LENGTH])]
        is_setting = bool(_SMALL_NUMBER.fullmatch(value) or _FILE_NAME.search(value))
        # In PASSWORD_HASHER=argon2, the last word says that the value is something else.
        is_qualified = _secrecy(name.rpartition("_")[2]) is _Secrecy.NONE
        is_setting = is_setting or (is_qualified and len(value) < _MIN_LENGTH_IF_QUALIFIED)
        if _is_secret(name, value) and not is_setting:
            secrets.append(value)
    return [secret for secret in secrets if len(secret) >= _MIN_ECHOED_LENGTH]


def arguments(argv: Sequence[str], limit: int = MAX_LENGTH) -> list[str]:
    """Return the arguments, with `HIDDEN` for each recognized secret, and each cut at ``limit``.

    That is enough only for the screen. For a file, see `kvtop.targets.public_arguments`.
    """
    return list(_redacted_arguments(argv, limit))


def secret_values(argv: Sequence[str]) -> list[str]:
    """Return the secrets in a command line, longest first, for use as ``known_secrets``."""
    values: set[str] = set()
    for argument, start in _secret_starts(argv):
        if start is not None:
            values.add(argument[start:])
        values.update(argument[begin:end].strip("'\"") for begin, end in secret_spans(argument))
    long_enough = (value for value in values if len(value) >= _MIN_ECHOED_LENGTH)
    return sorted(long_enough, key=len, reverse=True)


def text(raw: str, limit: int = MAX_LENGTH, known_secrets: Iterable[str] = ()) -> str:
    """Return a name or a message without secrets. A random word is kept, because it may be an ID.

    Text beyond ``limit`` characters is replaced by an ellipsis. ``known_secrets`` are hidden
    wherever they occur.
    """
    if not _enabled:
        return raw
    plain = _COLOR.sub("", raw)
    is_short = len(plain) <= _MAX_CACHED_LENGTH
    redact = _redacted_text if is_short else _redacted_text.__wrapped__
    redacted = redact(plain, limit, tuple(known_secrets))
    return raw if redacted == plain and len(raw) <= limit else redacted


def data(raw: str, limit: int = MAX_LENGTH) -> str:
    """Like `text`, but also hide random tokens. This is for arguments, file names and values."""
    return tokens(text(raw, limit))


def tokens(raw: str) -> str:
    """Hide only the secrets that need no context: random tokens, and those of `token_spans`."""
    return hide(raw, [*token_spans(raw), *random_spans(raw)]) if _enabled else raw


def learned(raw: str) -> str:
    """Hide only the secrets that were passed to `learn`."""
    return hide(raw, _occurrences(_distinctive, raw, len(raw))) if _enabled else raw


@lru_cache(maxsize=4096)
def _redacted_text(raw: str, limit: int, known_secrets: tuple[str, ...]) -> str:
    is_cut = len(raw) > limit
    # Append an @, because truncation may have removed the one that marks a URL's password.
    examined = raw[:limit] + "@" if is_cut else raw
    known = _occurrences((*known_secrets, *_distinctive), raw, limit)
    redacted = _hide_embedded_sql(hide(examined, [*secret_spans(examined), *known]))
    return redacted.removesuffix("@") + "…" if is_cut else redacted


def _redacted_arguments(argv: Sequence[str], limit: int) -> Iterator[str]:
    if not _enabled:
        yield from argv
        return
    follows_p = knows_p = False
    for index, (argument, start) in enumerate(_secret_starts(argv)):
        if start is None and follows_p and not _NO_PASSWORD.search(argument):
            start = 0
        knows_p = knows_p or argument.rpartition("/")[2] in _PROGRAMS_WITH_HARMLESS_P
        follows_p = argument == "-p" and not knows_p
        value = argument.partition("=")[2] or argument
        if start is None and index and (value in _learned or is_random_word(value)):
            start = len(argument) - len(value)
        yield data(argument, limit) if start is None else argument[:start] + HIDDEN


def _secret_starts(argv: Sequence[str]) -> Iterator[tuple[str, int | None]]:
    options = _OptionScanner()
    for argument in argv:
        start = options.secret_start(argument)
        yield argument, _assigned_secret_start(argument) if start is None else start


def secret_spans(raw: str) -> Iterator[Span]:
    """Yield the positions of the values of secret options and variables, and `token_spans`."""
    for start, end in (*_option_values(raw), *_assigned_values(raw)):
        if not raw.startswith(HIDDEN, start):
            yield start, end
    yield from token_spans(raw)


def token_spans(raw: str) -> Iterator[Span]:
    """Yield the positions of secrets in URLs, of well-known tokens, and of learned secrets."""
    if "://" in raw:
        yield from _url_tokens(raw)
        if truncated := _TRUNCATED_URL.search(raw):
            yield truncated.span(1)
    yield from _url_credentials(raw)
    yield from _occurrences(_distinctive, raw, len(raw))
    for match in _TOKEN.finditer(raw):
        yield match.span(match.lastindex or 0)


def _occurrences(values: Iterable[str], raw: str, limit: int) -> Iterator[Span]:
    for value in values:
        position = 0
        while 0 <= (start := raw.find(value, position, limit + len(value))) < limit:
            position = start + len(value)
            yield start, position


def hide(raw: str, spans: Iterable[Span]) -> str:
    """Return a text with `HIDDEN` in place of each span. The spans may overlap."""
    parts: list[str] = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            parts += raw[position:start], HIDDEN
        position = max(position, end)
    return "".join(parts) + raw[position:]


# --- Names of secrets ----------------------------------------------------------------------------


class _Secrecy(Enum):
    NONE = auto()
    POSSIBLE = auto()
    """The name may or may not denote a secret. For example, ``--key`` more often takes a file or a
    column.
    """
    CERTAIN = auto()


_MAX_NAME_LENGTH = 100  # only the end of a longer name is examined
_WORD_IN_NAME = re.compile(r"[A-Z]?[a-z]++|[A-Z]+(?![a-z])")
_SECRET_ANYWHERE = (
    *("password", "passwords", "passwd", "passphrase", "secret", "secrets", "token"),
    *("credential", "credentials", "apikey", "accesskey", "secretkey", "privatekey"),
)
"""A name denotes a secret if any of its words ends with one of these, as in PGPASSWORD or
SECRET_KEY_BASE. `_ABOUT_A_SECRET` takes precedence.
"""
_SECRET_AT_END = frozenset((
    "pass", "pwd", "pw", "psk", "creds", "auth", "authorization", "bearer", "cookie", "jwt",
    "signature", "sig", "sessionid", "jsessionid", "passcode", "requirepass", "masterauth",
    "storepass", "keypass", "sshpass", "dbpass", "passin", "passout", "authkey", "encrypt",
    "pin", "pincode", "otp", "totp",
))  # fmt: skip
_KINDS_OF_SECRET_KEY = frozenset((
    "api", "access", "account", "app", "auth", "encryption", "license", "master", "private",
    "shared", "signing", "subscription",
))  # fmt: skip
_ABOUT_A_SECRET = frozenset((
    "file", "path", "dir", "directory", "stdin", "fd", "env", "command", "cmd", "helper", "url",
    "uri", "endpoint", "host", "port", "service", "server", "name", "id", "type", "mode", "method",
    "provider", "policy", "encryption", "ttl", "timeout", "expiry", "lifetime", "interval",
    "length", "size", "count", "limit", "budget", "rate", "enabled", "required", "prompt",
))  # fmt: skip
"""If a name's last word is one of these, its value is not itself a secret, as in --token-file or
PASSWORD_MIN_LENGTH.
"""
_SWITCH_PREFIXES = ("--no-", "--ask-", "--skip-", "--use-", "--enable-", "--disable-")
_BOOLEANS = frozenset(("true", "false", "yes", "no", "on", "off", "none", "null"))
_MIN_KEY_LENGTH = 8
_FILE_NAME = re.compile(r"^[.~]{0,2}/|\.(?:pem|key|crt|der|p12|jks|json)$")


def names_secret(name: str) -> bool:
    """Return whether a name, such as "token" or "api_key", says that its value is a secret."""
    return _secrecy(name) is _Secrecy.CERTAIN


def _secrecy(name: str) -> _Secrecy:
    return _secrecy_of_short_name(name[-_MAX_NAME_LENGTH:])


@lru_cache(maxsize=1024)
def _secrecy_of_short_name(name: str) -> _Secrecy:
    words = [word.lower() for word in _WORD_IN_NAME.findall(name)]
    if not words or words[-1] in _ABOUT_A_SECRET:
        return _Secrecy.NONE
    if name == "PWD":  # the shell's working directory, or ODBC's password
        return _Secrecy.POSSIBLE
    if words[-1] in _SECRET_AT_END:
        return _Secrecy.CERTAIN
    if any(word.endswith(_SECRET_ANYWHERE) for word in words):
        return _Secrecy.CERTAIN
    if words[-1] != "key":
        return _Secrecy.NONE
    return _Secrecy.POSSIBLE if _KINDS_OF_SECRET_KEY.isdisjoint(words) else _Secrecy.CERTAIN


def _is_secret(name: str, value: str) -> bool:
    secrecy = _secrecy(name)
    if secrecy is _Secrecy.NONE:
        return False
    if not value or value.lower() in _BOOLEANS or value.startswith(HIDDEN):
        return False
    if secrecy is _Secrecy.CERTAIN:
        return True
    if _FILE_NAME.search(value):
        return False
    return name == "PWD" or len(value) >= _MIN_KEY_LENGTH


# --- Options: --password VALUE, mysql -pVALUE, curl -u USER:VALUE --------------------------------

_MYSQL_CLIENTS = ("mysql", "mariadb", "mycli", "innobackupex", "xtrabackup", "7z")
"""Name prefixes of the programs that take ``-pPASSWORD``, but not ``-p PASSWORD``."""
_PASSWORD_OPTIONS = {
    "-a": ("redis-cli", "redis-benchmark", "valkey-cli", "valkey-benchmark", "keydb-cli"),
    "-p": ("sshpass", "mongo", "mongosh", "mongodump", "mongorestore", "mongoexport",
           "mongoimport", "cqlsh", "cypher-shell", "login"),
    "-P": ("sqlcmd", "bcp", "mosquitto_pub", "mosquitto_sub", "ipmitool", "zip", "unzip"),
    "-w": ("ldapsearch", "ldapadd", "ldapmodify", "ldapdelete", "ldapwhoami"),
    "-b": ("curl",),
    "-hcl": ("consul",),
}  # fmt: skip
"""Maps each short option that takes a secret to the programs that have this option. The entry
"login" stands for ``docker login``.
"""
_PASSWORD_OPTION_OF = {
    program: option for option, programs in _PASSWORD_OPTIONS.items() for program in programs
}
_PROGRAMS_WITH_HARMLESS_P = frozenset((
    "mkdir", "cp", "install", "tar", "time", "git", "cargo", "pytest", "nginx", "compose",
    "systemctl", "journalctl", "mysql", "mariadb", "kvtop",
))  # fmt: skip
"""The programs whose ``-p WORD`` is known to be no password. For any other, it may be one."""
_NO_PASSWORD = re.compile(r"\A(?:-|[\d.,:-]*+\Z)|[/=]")
"""Matches the other things that follow ``-p``: an option, ports, PIDs, a path or a property."""
_USER_OPTION = re.compile(r"--(?:proxy-)?user(?:=|$)|-[sSLkfiv]{0,6}[uU]")
"""Matches options that take USER:PASSWORD, including combined curl flags such as -su."""
_PASSWORD_KEYWORDS = {"requirepass": 1, "masterauth": 1, "AUTH": 2}
"""Maps each Redis keyword that precedes a password to the number of secret words that may
follow."""
_OPTION = re.compile(r"--?[A-Za-z][\w.-]*+")
_CERTAINLY_AN_OPTION = re.compile(r"--[a-z][a-z-]*+(?:=|$)|--$|-[A-Za-z]$")
"""Matches words that are clearly options. Any other word after ``--password`` is its value, even
with a leading dash."""


class _OptionScanner:
    """Reads the words of a command line in order, and finds the secret values of options.

    A program is recognized at any position, because it may follow sudo, env or ``kvtop --``.
    """

    def __init__(self) -> None:
        self._previous = ""
        self._password_options: set[str] = set()
        self._is_mysql = False
        self._secret_words_left = 0

    def secret_start(self, word: str) -> int | None:
        """Consume one word, and return the offset at which a secret begins in it, or None."""
        previous, self._previous = self._previous, word
        start = self._start_after(previous, word)
        if start is None:
            start = self._start_within(word)
        if start is None:
            self._note_program(word)
        return start

    def _start_after(self, previous: str, word: str) -> int | None:
        if not word or _CERTAINLY_AN_OPTION.match(word):
            self._secret_words_left = 0
            return None
        if self._secret_words_left:
            self._secret_words_left -= 1
            return 0
        if previous in self._password_options:
            self._password_options.remove(previous)  # in `sshpass -p X ssh -p 22`, 22 is a port
            return 0
        if not _OPTION.fullmatch(previous) or previous.startswith(_SWITCH_PREFIXES):
            return None
        if _is_secret(previous, word):
            return 0
        return _password_start(word, 0) if _USER_OPTION.fullmatch(previous) else None

    def _start_within(self, word: str) -> int | None:
        option, value = word[:2], word[2:]
        if not value:
            return None
        if option == "-p" and self._is_mysql:
            return len(option)
        if option in self._password_options:
            return len(option)
        user_option = _USER_OPTION.match(word)
        return None if user_option is None else _password_start(word, user_option.end())

    def _note_program(self, word: str) -> None:
        self._secret_words_left = _PASSWORD_KEYWORDS.get(word, 0)
        program = word.rpartition("/")[2]
        if program.startswith(_MYSQL_CLIENTS):
            self._is_mysql = True
        if program in _PASSWORD_OPTION_OF:
            self._password_options.add(_PASSWORD_OPTION_OF[program])


def _password_start(word: str, offset: int) -> int | None:
    user, colon, password = word[offset:].partition(":")
    if not colon or "=" in user:
        return None
    if user.isdigit() and password.isdigit():  # UID:GID
        return None
    if password.startswith("//"):  # a URL, which has its own rule
        return None
    if not password:  # an API key in place of the user
        return offset
    return offset + len(user) + 1


def _assigned_secret_start(argument: str) -> int | None:
    name, equals, value = argument.partition("=")
    if not equals or not _NAME.fullmatch(name):
        return None
    return len(name) + 1 if _is_secret(name, value) else None


_WORD = re.compile(r"\S++")
_OPENING, _CLOSING = "'\"([`", "'\")]`,"
"""Punctuation around the words of a script, or of a printed list such as ['-a', 'x']."""


def _option_values(raw: str) -> Iterator[Span]:
    options = _OptionScanner()
    position = 0
    while match := _WORD.search(raw, position):
        position = match.end()
        word = match[0].lstrip(_OPENING)
        word_start = position - len(word)
        offset = options.secret_start(word.rstrip(_CLOSING))
        if offset is None:
            continue
        # The quote may open at the secret (-p'a b') or in front of the word ('user:a b').
        start = word_start + offset
        end = max(_value_end(raw, start), _enclosing_quote_end(raw, word_start))
        yield start, end
        position = max(position, end)


# --- Assignments: NAME=VALUE, "name": "value", Header: value -------------------------------------

_NAME = re.compile(r"[\w.-]++")
_ASSIGNMENT = re.compile(
    r"""(?<![\w.-])(?P<name>[\w.-]++)(?>(?P<quote>\\?["']|\])?)"""
    r"(?P<separator>[ \t]{1,8}+=>?[ \t]{0,8}+|=>[ \t]{0,8}+|=|:(?!//|:)[ \t]{0,8}+)"
)
_QUOTED = r"""\\"(?>[^\\]|\\[^"])*+(?:\\")?|"(?>[^"\\]|\\.)*+"?|'(?>[^'\\]|\\.)*+'?"""
_QUOTED_VALUE = re.compile(rf"(?>{_QUOTED}|\{{[^}}]*+\}}?|\\.|[^\s,;&)\]}}])++", re.DOTALL)
_BARE_VALUE = re.compile(r"(?>\\.|\S)*+", re.DOTALL)
_QUERY_VALUE = re.compile(r"[^\s&]*+")
_PARAMETER_VALUE = {"?": _QUERY_VALUE, "&": _QUERY_VALUE, ";": re.compile(r"[^;\n]*+")}
"""The pattern for a parameter's value in a URL or connection string, keyed by the character before
its name."""
_REST_OF_LINE = re.compile(r"[^\n]*+")
_HEADERS_WITH_SPACES = ("authorization", "cookie")
_PORT = re.compile(r"\d{1,5}(?![^\s/,?#'\"])")
_SAMPLE_LENGTH = 200  # enough of a value to tell a secret from a boolean or a file name


def _assigned_values(raw: str) -> Iterator[Span]:
    position = 0
    while match := _ASSIGNMENT.search(raw, position):
        position = start = match.end()
        if _assigns_secret(raw, match):
            position = _assigned_value_end(raw, match)
            yield start, position


def _assigns_secret(raw: str, match: re.Match[str]) -> bool:
    if _secrecy(match["name"]) is _Secrecy.NONE:
        return False
    is_bare_colon = match["separator"] == ":" and not match["quote"]
    if is_bare_colon and _PORT.match(raw, match.end()):  # a host such as auth:8080
        return False
    sample = raw[match.end() : match.end() + _SAMPLE_LENGTH]
    return _is_secret(match["name"], sample[: _value_end(sample, 0)].rstrip(_CLOSING))


def _assigned_value_end(raw: str, match: re.Match[str]) -> int:
    start = match.end()
    if _starts_with_quote(raw, start):
        return _value_end(raw, start)
    before_name = raw[match.start() - 1 : match.start()]
    if before_name in _PARAMETER_VALUE and match["separator"] == "=":
        return _match_end(_PARAMETER_VALUE[before_name], raw, start)
    if not match["quote"] and before_name in ("'", '"'):
        return max(_enclosing_quote_end(raw, match.start()), _value_end(raw, start))
    if match["name"].lower().endswith(_HEADERS_WITH_SPACES):
        return _match_end(_REST_OF_LINE, raw, start)
    return _value_end(raw, start)


def _value_end(raw: str, start: int) -> int:
    return _match_end(_QUOTED_VALUE if _starts_with_quote(raw, start) else _BARE_VALUE, raw, start)


def _enclosing_quote_end(raw: str, start: int) -> int:
    if raw[start - 1 : start] in ("'", '"'):
        return _value_end(raw, start - 1)
    return start


def _starts_with_quote(raw: str, start: int) -> bool:
    return raw.startswith(("'", '"', '\\"', "{"), start)


def _match_end(pattern: re.Pattern[str], raw: str, start: int) -> int:
    match = pattern.match(raw, start)
    return start if match is None else match.end()


# --- URLs and tokens -----------------------------------------------------------------------------

_TOKEN = re.compile(
    r"\b[Bb]earer[ \t]{1,8}+([\w.~+/=-]{8,}+)"
    r"|(?<![\w-])(?:gh[pousr]_|github_pat_|glpat-|xox[abprs]-|[sr]k_(?:live|test)_|whsec_|npm_|hf_|sk-|hvs\.|AIza|eyJ)"
    r"[\w.-]{20,}+"
)
"""Matches bearer tokens, JWTs, and tokens of GitHub, GitLab, Slack, Stripe, OpenAI, Vault and
Google."""
_SCHEMES_WITH_PLAIN_USER = ("postgres", "postgresql", "mysql", "ssh", "sftp")
"""URL schemes in which a user name without a password is safe to show. In other URLs, it is often a
token."""
_AUTHORITY = re.compile(r"[^/?#]*+")
_AFTER_HOST = re.compile(r"""://[^/?#\s]*+([^\s"'`]*+)""")
_TRUNCATED_URL = re.compile(r"://[\w.-]*+:(?!\d++\Z|[A-Z_]++\Z|port\Z)([^\W_][\w!%+~-]*+)\Z")
"""Matches the password of a URL that ends before its @, as in a thread's name of 15 bytes. A port
or a placeholder such as PORT is no password."""
_SEGMENT_OF_URL = re.compile(r"[\w%~+-]++")
_LETTERS_AND_DIGITS = re.compile(r"(?=.*[A-Za-z])(?=.*\d)[A-Za-z0-9]{10,200}")


def _url_tokens(raw: str) -> Iterator[Span]:
    """Find the tokens in the paths and queries of URLs, such as that of a webhook."""
    for url in _AFTER_HOST.finditer(raw):
        offset, rest, parent = url.start(1), url[1], ""
        yield from ((offset + start, offset + end) for start, end in random_spans(rest))
        for segment in _SEGMENT_OF_URL.finditer(raw, *url.span(1)):
            word = segment[0]
            is_name = raw.startswith("=", segment.end()) and raw[segment.start() - 1] in "?&"
            is_random = is_random_word(word) or _LETTERS_AND_DIGITS.fullmatch(word)
            if not is_name and (is_random or is_token_after(parent, word)):
                yield segment.span()
            parent = word


def _url_credentials(raw: str) -> Iterator[Span]:
    if "@" not in raw:
        return
    for word in _WORD.finditer(raw):
        first, *urls = word[0].split("://")
        if (span := _password_without_scheme(first)) is not None:
            yield word.start() + span[0], word.start() + span[1]
        offset, before = word.start(), first
        for url in urls:
            offset += len(before) + len("://")
            if (span := _userinfo(before.lower(), url)) is not None:
                yield offset + span[0], offset + span[1]
            before = url


def _userinfo(scheme: str, rest: str) -> Span | None:
    """Return the span of the secret in ``rest``, the part of a URL after ``://``, or None.

    Passwords often contain an unescaped / or @, so they are taken to end at the last @.
    """
    last_at = rest.rfind("@")
    if last_at <= 0 or rest.startswith("["):
        return None
    authority = rest[: _match_end(_AUTHORITY, rest, 0)]
    user, colon, _ = authority.partition("@")[0].partition(":")
    if not colon:
        if "@" not in authority or scheme.endswith(_SCHEMES_WITH_PLAIN_USER):
            return None
        return 0, authority.rindex("@")
    if "@" not in authority and _PORT.match(authority, len(user) + 1):
        return None  # the @ is part of the path
    if scheme.endswith(("http", "https")):  # as in https://TOKEN:x-oauth-basic@host
        return 0, last_at
    return len(user) + 1, last_at


def _password_without_scheme(word: str) -> Span | None:
    """Find the secret in user:password@host, as in Go's MySQL driver and Oracle's JDBC URLs."""
    colon, last_at = word.find(":"), word.rfind("@")
    if not 0 < colon < word.find("@") - 1:
        return None
    if _PORT.match(word, colon + 1):  # host:22,user@host
        return None
    if word.startswith("@sha256:", last_at):  # image:tag@digest
        return None
    return colon + 1, last_at


# --- SQL -----------------------------------------------------------------------------------------
# https://www.postgresql.org/docs/current/sql-syntax-lexical.html

_SQL_TOKEN = re.compile(
    r"""
      (?P<line_comment>--[^\n\r]*+)
    | (?P<block_comment>/\*)
    | (?P<escape_string>[eE]'(?>[^'\\]|\\.?|'')*+'?)
    | (?P<string>(?:[bBxXnN]|[uU]&)?'(?>[^']|'')*+'?)
    | (?P<dollar_quote>\$(?!\d)(?>\w|[^\x00-\x7f])*+\$)
    | (?P<quoted_name>"(?>[^"]|"")*+"?)
    | (?P<name>(?:[A-Za-z_]|[^\x00-\x7f])(?>[\w$]|[^\x00-\x7f])*+|\$\d++)
    | (?P<number>\.?\d(?>[eE][+-]\d|[\w.])*+)
    """,
    re.VERBOSE | re.DOTALL,
)
_SQL_SETTING = re.compile(
    r"\s*+set\s++(?:(?:local|session)\s++)?(?P<name>[\w.]++)\s*+(?:=|to\s)\s*+", re.IGNORECASE
)
_SQL_BEFORE_VALUE = re.compile(
    r"""(?<!\w)(?:(?P<name>\w++)"?\s*+=|password\s|identified\s++by\s)\s*+\Z""", re.IGNORECASE
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_ESCAPED_QUOTE = re.compile(r"(?<!\\)(?>\\\\)*+\\'")
_SQL_STATEMENT = re.compile(
    r"""
      ^[\s(]{0,20}+(?:select\s|with\s\S{1,100}+\sas\b|call\s[\w.]{1,100}+\(|values\s?\()
    | \b(?: (?-i:SELECT)\s | select\s.{0,200}?\sfrom\s | (?:insert|replace|merge)\s++into\s
          | update\s++\S{1,100}+\s++set\s | delete\s++from\s | (?:alter|create)\s++(?:user|role)\s
          | set\s++password\b | identified\s++(?:by|with)\s )
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
_SQL_STRING = re.compile(r"'([^']*+)'")
_MYSQL_STRING = re.compile(
    r"""((?:[=(,]|\b(?:by|like|password))\s{0,8}+)"(?>[^"\\]|\\.?)*+"?""", re.IGNORECASE | re.DOTALL
)


def sql(query: str) -> str:
    """Return a query without its literals and comments, unless redaction is off."""
    return sql_without_literals(query) if _enabled else query


def sql_without_literals(query: str) -> str:
    """Return a PostgreSQL query with `SQL_PLACEHOLDER` for each literal, and without comments.

    A literal or comment that does not end, because the query was cut off, is hidden to the end.
    """
    parts: list[str] = []
    position = 0
    while token := _SQL_TOKEN.search(query, position):
        parts.append(query[position : token.start()])
        replacement, position = _replace_sql_token(query, token)
        parts.append(replacement)
    return "".join(parts) + query[position:]


def _replace_sql_token(query: str, token: re.Match[str]) -> tuple[str, int]:
    if token["name"] or token["quoted_name"]:
        return SQL_PLACEHOLDER if _is_secret_word(query, token) else token[0], token.end()
    if token["line_comment"]:
        return " ", token.end()
    if token["block_comment"]:
        return " ", _block_comment_end(query, token.end())
    if token["dollar_quote"]:
        closing = query.find(token[0], token.end())
        return SQL_PLACEHOLDER, len(query) if closing < 0 else closing + len(token[0])
    if token["string"] and _ESCAPED_QUOTE.search(token[0]):
        # Whether \' ends the string depends on standard_conforming_strings, which is unknown here.
        return SQL_PLACEHOLDER, len(query)
    return SQL_PLACEHOLDER, token.end()


def _is_secret_word(query: str, token: re.Match[str]) -> bool:
    """Return whether a word is a secret that lacks the single quotes of a literal.

    SET takes bare words as values, and people put passwords in double quotes by mistake.
    """
    start = token.start()
    if token["name"]:
        lead = _SQL_SETTING.fullmatch(query, 0, start) if start < _MAX_NAME_LENGTH else None
    elif query.startswith(".", token.end()):  # a table's name
        return False
    else:
        lead = _SQL_BEFORE_VALUE.search(query, max(0, start - _MAX_NAME_LENGTH), start)
    return lead is not None and (lead["name"] is None or names_secret(lead["name"]))


def _block_comment_end(query: str, position: int) -> int:
    depth = 1  # block comments nest
    for mark in _COMMENT_MARK.finditer(query, position):
        depth += 1 if mark[0] == "/*" else -1
        if depth == 0:
            return mark.end()
    return len(query)


def sql_string_spans(raw: str) -> Iterator[Span]:
    """Yield the positions of the quoted values of an SQL statement in free text."""
    if statement := _SQL_STATEMENT.search(raw):
        yield from (string.span(1) for string in _SQL_STRING.finditer(raw, statement.start()))


def _hide_embedded_sql(raw: str) -> str:
    """Hide the literals of an SQL statement in free text, from its start to the end of the text.

    The dialect is unknown, so double-quoted text counts as a string (as in MySQL) where a value is
    expected.
    """
    statement = _SQL_STATEMENT.search(raw)
    if statement is None:
        return raw
    query = sql(raw[statement.start() :])
    return raw[: statement.start()] + _MYSQL_STRING.sub(rf"\1{SQL_PLACEHOLDER}", query)
