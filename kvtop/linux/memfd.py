"""Anonymous files in memory (memfd_create(2)).

A Python that was built for old systems, such as conda-forge's, lacks ``os.memfd_create`` wherever
it runs. The C library of the running system has the function since glibc 2.27.
"""

from __future__ import annotations

import ctypes

from kvtop.linux.credentials import check_libc_result

_MFD_CLOEXEC = 1
_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new, empty file. It is closed on exec. Raises OSError."""
    descriptor: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    check_libc_result(descriptor)
    return descriptor
