"""Makes the name of a thread or process safe to show."""

from __future__ import annotations

from functools import lru_cache

from kvtop.util import redact
from kvtop.util.sanitize import safe_text

_MAX_NAME_LENGTH = 40


@lru_cache(maxsize=1024)
def safe_name(comm: str, limit: int = _MAX_NAME_LENGTH) -> str:
    """Return the name of a thread or process, redacted and sanitized.

    A program that sets its title, as with Perl's ``$0``, also puts the start of it into its name.
    """
    return safe_text(redact.text(comm), limit)
