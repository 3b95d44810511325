"""Loads the certificates and the token with which kvtop reads a cluster.

They come only from the user's options and environment. Any process can call itself etcd, so
its command line must never choose a key.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from pathlib import Path

from msgspec import Struct

from kvtop.collectors.cluster.description import TokenSource
from kvtop.util.http_client import Token

FLAGS = "--cacert, --cert and --key"


class CertificateError(Exception):
    """A TLS file or an access token cannot be used.

    The message says how to fix the problem, and has no final period.
    """


def read_token(source: TokenSource | None, environ: Mapping[str, str]) -> Token | None:
    """Return the cluster's access token, or None if its environment variable is not set.

    Raises CertificateError.
    """
    if source is None or not (secret := environ.get(source.variable, "").strip()):
        return None
    if not (secret.isascii() and secret.isprintable()):
        raise CertificateError(f"{source.variable} must have only the token, in one line of ASCII")
    return Token(source.header, secret)


class Certificates(Struct, frozen=True):
    """The optional paths of the user's TLS files: CA, client certificate and private key."""

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    def __bool__(self) -> bool:
        return any((self.ca, self.cert, self.key))

    def or_else_etcdctls(self, environ: Mapping[str, str]) -> Certificates:
        """Return a copy with missing paths taken from etcdctl's ``ETCDCTL_*`` variables."""
        texts = (environ.get(f"ETCDCTL_{name}") for name in ("CACERT", "CERT", "KEY"))
        ca, cert, key = (Path(text) if text else None for text in texts)
        return Certificates(self.ca or ca, self.cert or cert, self.key or key)

    def context(self, checks_host_name: bool = True) -> ssl.SSLContext:
        """Return a TLS context that trusts only the user's CA, or by default the system's CAs.

        Raises CertificateError.
        """
        self._check_files()
        try:
            context = ssl.create_default_context(cafile=self.ca)
        except ssl.SSLError:
            raise CertificateError(f"--cacert {self.ca} has no certificate in PEM format") from None
        context.check_hostname = checks_host_name
        # By default, Python would refuse many of the certificates that etcd itself accepts.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if self.cert is not None:
            try:
                context.load_cert_chain(self.cert, self.key, password="")
            except ssl.SSLError:
                raise CertificateError(
                    f"--cert {self.cert} needs its own private key: give it with --key, "
                    "in PEM format and without a passphrase"
                ) from None
        return context

    def _check_files(self) -> None:
        if self.key is not None and self.cert is None:
            raise CertificateError("--key needs --cert, the certificate that belongs to it")
        for name, path in ("cacert", self.ca), ("cert", self.cert), ("key", self.key):
            try:
                if path is not None:
                    path.open("rb").close()
            except OSError as error:
                source = f"--{name} or ETCDCTL_{name.upper()}"
                raise CertificateError(f"cannot read {path} ({source}): {error.strerror}") from None
