"""Reads the rules that assign frames to layers: the user's file, then kvtop's own rules."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from kvtop.config.settings import UsageError, config_path, is_in_inaccessible_directory

if TYPE_CHECKING:
    from kvtop.profile.layers import Rule

BUILT_IN = Path(__file__).parent / "layers.toml"
_MAX_BYTES = 1 << 20


def layers_path(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the default path of the user's layer rules."""
    return config_path(environ).with_name("layers.toml")


def user_rules(
    explicit_path: Path | None, environ: Mapping[str, str] = os.environ
) -> tuple[Rule, ...]:
    """Read the rules from the file given by ``--layers``, or else from the optional default file.

    Raises UsageError for an unreadable or invalid file, naming the rule and its line.
    """
    path = layers_path(environ) if explicit_path is None else explicit_path
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError) as error:
        if explicit_path is None:
            return ()
        raise UsageError(f"--layers: cannot read {path}: {error.strerror}.") from error
    except OSError as error:
        if explicit_path is None and is_in_inaccessible_directory(path):
            return ()
        raise UsageError(f"cannot read {path}: {error.strerror}.") from error
    # Imported late: this runs at every start, and most users have no such file.
    from kvtop.profile.layers import RuleError, parse_rules
    from kvtop.util.user_regex import UserPattern

    if len(content) > _MAX_BYTES:
        raise UsageError(f"{path} is too large for a rules file (limit: {_MAX_BYTES >> 20} MiB).")
    try:
        return parse_rules(content.decode(), UserPattern)
    except UnicodeDecodeError as error:
        raise UsageError(f"{path} is not UTF-8: {error.reason}.") from error
    except RuleError as error:
        raise UsageError(f"{path}: {error}.") from error


def load_rules(
    explicit_path: Path | None, environ: Mapping[str, str] = os.environ
) -> tuple[Rule, ...]:
    """Return the user's rules followed by the built-in ones. The first match wins."""
    from kvtop.profile.layers import parse_rules  # slow to import

    return user_rules(explicit_path, environ) + parse_rules(BUILT_IN.read_text(encoding="utf-8"))
