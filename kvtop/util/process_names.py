"""Makes the name of a thread or process safe to show."""

from __future__ import annotations

import codecs
import os
from contextlib import suppress
from functools import lru_cache

from kvtop.util import redact
from kvtop.util.sanitize import safe_text

_MAX_NAME_LENGTH = 40
_MAX_COMM_BYTES = 15


@lru_cache(maxsize=1024)
def safe_name(comm: str, limit: int = _MAX_NAME_LENGTH) -> str:
    """Return the name of a thread or process, redacted and sanitized.

    A program that sets its title, as with Perl's ``$0``, also puts the start of it into its name.
    """
    with suppress(UnicodeError):
        if len(name := os.fsencode(comm)) == _MAX_COMM_BYTES:
            # The kernel may have cut a character of UTF-8 in two. This drops its first bytes.
            comm, _ = codecs.utf_8_decode(name)
    return safe_text(redact.text(comm), limit)
