"""Both ends of a connection prove that they know the cluster's secret, without sending it.

Each proof is an HMAC of a random number from either end. What follows is neither encrypted nor
signed: where others can read or change the traffic, it needs a tunnel.
"""

from __future__ import annotations

import hmac
import os

SECRET_VARIABLE = "KVTOP_SECRET"
HELLO, PROVE = "hello", "prove"
"""Two calls: hello takes the caller's random number, and returns the server's with its proof; prove
takes the caller's proof."""
NONCE_SIZE = 32


def shared_secret() -> bytes:
    """Return the secret of the cluster; b"" if it has none."""
    return os.environ.get(SECRET_VARIABLE, "").encode()


def server_proof(secret: bytes, nonces: bytes) -> bytes:
    return hmac.digest(secret, b"server" + nonces, "sha256")


def caller_proof(secret: bytes, nonces: bytes) -> bytes:
    return hmac.digest(secret, b"caller" + nonces, "sha256")
