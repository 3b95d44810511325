"""Downloads a profile from the ``/debug/pprof/`` endpoints of Go's net/http/pprof.

A URL can hold credentials in its user information and in its query. They are sent to the server,
but only `public_url` and `endpoint_name` may appear in messages and output files.
"""

from __future__ import annotations

import re
from base64 import b64encode
from http import HTTPStatus
from http.client import HTTPException, IncompleteRead
from urllib.parse import SplitResult, parse_qsl, quote, unquote_to_bytes, urlencode, urlsplit

from kvtop.util import redact
from kvtop.util.http_fetch import ResponseTooLargeError, StatusError, fetch

MAX_PROFILE_BYTES = 64 << 20
"""Go compresses its profiles, and those of large services have a few megabytes."""
CONNECT_SECONDS = 10.0
GRACE_SECONDS = 30.0
"""How long a busy server may take to send a profile, after it has recorded it."""
DEFAULT_CPU_PROFILE_SECONDS = 30
"""For how long ``/debug/pprof/profile`` records without a ``seconds`` parameter."""
MAX_RECORDING_SECONDS = 86_400

URL_SCHEME = re.compile(r"(?:https?|clickhouses?)://", re.IGNORECASE)
_CLICKHOUSE_SCHEME = re.compile(r"clickhouses?://", re.IGNORECASE)
_PUBLIC_PARAMETERS = ("seconds", "gc", "debug")
"""The parameters that net/http/pprof defines. Any other one may be a token for a proxy."""
_SAFE_IN_TARGET = "/?&=%:+,;@!$'()*"
_CREDENTIALS_ADVICE = "check the credentials, which go in the URL: https://USER:PASSWORD@HOST/..."
_ADVICE_BY_STATUS: dict[int, str] = {
    HTTPStatus.BAD_REQUEST: "seconds= must be less than the server's WriteTimeout",
    HTTPStatus.UNAUTHORIZED: _CREDENTIALS_ADVICE,
    HTTPStatus.FORBIDDEN: _CREDENTIALS_ADVICE,
    HTTPStatus.NOT_FOUND: "check the path, and that the program imports net/http/pprof",
    HTTPStatus.INTERNAL_SERVER_ERROR: "if another CPU profile is being recorded, try again later",
}


def is_url(name: str) -> bool:
    """Return whether the name of an input is a URL: of a pprof endpoint, or of ClickHouse."""
    return URL_SCHEME.match(name) is not None


def is_clickhouse_url(name: str) -> bool:
    """Return whether an input is for `kvtop.fleet.clickhouse.read`, and not for this package."""
    return _CLICKHOUSE_SCHEME.match(name) is not None


def public_url(url: str) -> str:
    """Return a URL without anything that may be a credential."""
    try:
        parts = _split(url)
    except ValueError:
        return "the URL"  # There is no telling which part of it is secret.
    query = [(key, value) for key, value in parse_qsl(parts.query) if key in _PUBLIC_PARAMETERS]
    public = parts._replace(netloc=_host_and_port(parts), query=urlencode(query), fragment="")
    return redact.text(public.geturl())


def endpoint_name(url: str) -> str:
    """Return the last part of a URL's path, such as ``heap``, in a form that can name a file."""
    path = urlsplit(public_url(url)).path
    return re.sub(r"\W", "_", path.rstrip("/").rpartition("/")[2]) or "profile"


def recording_seconds(url: str) -> int:
    """Return for how long the server will record before it responds. Raises ValueError."""
    parts = _split(url)
    values = [value for key, value in parse_qsl(parts.query) if key == "seconds"]
    if not values:
        return DEFAULT_CPU_PROFILE_SECONDS if parts.path.endswith("/profile") else 0
    # Go reads the first value, and replaces an invalid one by its default without saying so.
    is_number = re.fullmatch(r"[0-9]{1,9}", values[0]) is not None
    if not is_number or not 1 <= int(values[0]) <= MAX_RECORDING_SECONDS:
        raise ValueError(f"seconds= must be a whole number from 1 to {MAX_RECORDING_SECONDS:,}")
    return int(values[0])


def download(url: str) -> bytes:
    """Return the body of the response. Raises OSError or ValueError, which never quote the URL."""
    parts = _split(url)
    timeout = recording_seconds(url) + GRACE_SECONDS
    plain = parts._replace(
        netloc=_host_and_port(parts),
        path=quote(parts.path, _SAFE_IN_TARGET, errors="surrogateescape"),
        query=quote(parts.query, _SAFE_IN_TARGET, errors="surrogateescape"),
    )
    try:
        return fetch(
            plain.geturl(),
            timeout,
            MAX_PROFILE_BYTES,
            connect_timeout=CONNECT_SECONDS,
            headers=_authorization(parts),
        )
    except StatusError as error:
        raise ValueError(f"{error}; {_advice_for(error.status)}") from None
    except ResponseTooLargeError as error:
        raise ValueError(f"{error}; if you trust it, download it and open the file") from None
    except IncompleteRead:
        raise ValueError("the connection was closed before the response ended; try again") from None
    except HTTPException:
        # Its message would quote the server's bytes, which may echo the request.
        raise ValueError("the response is not valid HTTP; check the scheme and the port") from None
    except TimeoutError:
        raise ValueError("the server did not respond in time; check its address") from None
    except ConnectionRefusedError:
        raise ValueError("the connection was refused; check the host and the port") from None


def _split(url: str) -> SplitResult:
    """Split a URL. Raises ValueError, whose message does not quote it."""
    invalid = ValueError("it is malformed; percent-encode any of / ? # @ in a password or token")
    try:
        parts = urlsplit(url)
        _ = parts.port  # Reading it validates it.
    except ValueError:
        raise invalid from None
    if not parts.hostname:
        raise invalid
    if url.count("@") != parts.netloc.count("@"):
        raise invalid  # A password with a slash in it would be taken for the host and the path.
    return parts


def _host_and_port(parts: SplitResult) -> str:
    return parts.netloc.rpartition("@")[2]


def _authorization(parts: SplitResult) -> dict[str, str]:
    """Return the header for basic authentication (RFC 7617), if the URL has a user."""
    if parts.username is None:
        return {}
    credentials = unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return {"Authorization": f"Basic {b64encode(credentials).decode()}"}


def _advice_for(status: int) -> str:
    if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
        return "kvtop does not follow redirects, so use the final URL"
    return _ADVICE_BY_STATUS.get(status, "check that the URL is one of /debug/pprof/")
