"""Tells from the path of a C, C++ or Rust source file whether it belongs to a library.

Templates, headers and crates are compiled into the program, so their object does not tell.
"""

from __future__ import annotations

import re
from functools import lru_cache

STANDARD_LIBRARY = "std"
_STANDARD_LIBRARY = re.compile(
    # C++, and the compilers' intrinsics
    r"/include/([\w.-]+/)?c\+\+/|/lib(64)?/(gcc|clang)/|/(libstdc\+\+-v3|libgcc)/"
    # The headers of libc that have inline functions
    r"|/usr/include/([\w-]+/)?(bits|sys)/|/usr/include/(std\w+|ctype|inttypes|pthread|wchar)\.h"
    # Rust
    r"|^/rustc/|^/rust/deps/|^/usr/src/rustc-|/rustlib/src/|^/library/(std|core|alloc)/"
)
_DIRECTORIES_OF_LIBRARIES = (
    # Installed headers
    r"/usr(?:/local)?/include(?:/\w+-linux-\w+)?",
    r"/(?:\w*conda\d?|miniforge\d?|\.linuxbrew|envs/[^/]+|nix/store/[^/]+)/include",
    r"/include(?=/boost/)",
    # Package managers
    r"/registry/src/[^/]+-[0-9a-f]{16}|/usr/share/cargo/registry|cargo/git/checkouts",
    r"/vcpkg[_/]installed/[^/]+/include|/\.conan/data|/\.conan2/p(?:/b)?",
    # What CMake, Meson and Bazel fetch, and what a project has copied
    r"/(?:_deps|subprojects|extern(?:als?)?|deps|vendor(?:ed)?|(?i:(?:third|3rd)[_-]?party))",
)
_RUST_STANDARD_CRATE = re.compile(r"/library/(\w+/src/.*)")
_LIBRARY = re.compile(rf"(?:{'|'.join(_DIRECTORIES_OF_LIBRARIES)})/([^/]+)")


@lru_cache(maxsize=4096)
def library_of(file: str) -> str:
    """Return the directory or header that names a file's library, such as ``tokio-1.24.2``.

    That is `STANDARD_LIBRARY` for the language's own, and '' for a file of the application.
    """
    path = file if file.startswith("/") else f"/{file}"
    if _STANDARD_LIBRARY.search(path):
        return STANDARD_LIBRARY
    libraries: list[str] = _LIBRARY.findall(path)
    return libraries[-1] if libraries else ""


def path_in_library(file: str) -> str:
    """Return the end of a file's path that begins with its library, or '' for the application."""
    library = library_of(file)
    if library == STANDARD_LIBRARY:
        crate = _RUST_STANDARD_CRATE.search(file)
        return crate[1] if crate else f"{library}/{file.rpartition('/')[2]}"
    libraries = list(_LIBRARY.finditer(path := f"/{file}"))
    return path[libraries[-1].start(1) :] if libraries else ""
