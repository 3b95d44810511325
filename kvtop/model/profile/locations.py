"""Shortens the path of a source file for panes, printed tables and findings.

A file that is not installed has only its base name. Any other also has its package, because
names such as ``app.py`` and ``util.py`` occur everywhere::

    /srv/shop/views/orders.py                           orders.py
    /venv/lib/python3.12/site-packages/flask/app.py     flask/app.py
    /srv/node_modules/express/lib/router/layer.js       express/…/layer.js
"""

from __future__ import annotations

import re
from functools import lru_cache

from kvtop.model.profile.frames import short_file_name
from kvtop.model.profile.languages import NO_LANGUAGE, language_of_file
from kvtop.model.profile.source_paths import path_in_library

_PACKAGE_AND_REST = re.compile(r"(?P<package>(?:@[^/]+/)?[^/]+)/(?P<rest>.+)")
_VERSION = re.compile(r"(/v\d+)?@v\d[^/]*|-\d+\.\d+\.\d[^/]*(?=/)")
"""Matches the version in a path such as Go's ``chi/v5@v5.0.8/mux.go`` or Rust's
``tokio-1.24.2/src/lib.rs``."""
_MAX_PATH_LENGTH = 500
"""Only this many trailing characters of a path are parsed, because the profiled program controls
its length."""


@lru_cache(maxsize=4096)
def short_path(file: str, is_launched: bool = False) -> str:
    """Return a source file's path, shortened for display.

    A deeply nested file of a library is shown as ``package/…/file``, and one of the application
    by its name alone. ``is_launched`` is the `Frame.is_launched` of a function in the file.
    """
    base_name = short_file_name(file)
    in_library = _VERSION.sub("", _path_from_package(file[-_MAX_PATH_LENGTH:]))
    parts = _PACKAGE_AND_REST.fullmatch(in_library)
    if parts is None:
        return base_name
    if parts["rest"].count("/") <= 1:
        return in_library
    return base_name if is_launched else f"{parts['package']}/…/{base_name}"


def _path_from_package(file: str) -> str:
    language = language_of_file(file)
    if language is NO_LANGUAGE:
        return path_in_library(file)
    root = re.match(language.library_root, file)
    return "" if root is None else file[root.end() :]
