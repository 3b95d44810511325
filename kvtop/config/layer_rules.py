"""Reads the rules that assign frames to layers: the user's file, then kvtop's own rules."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from kvtop.config.settings import UsageError, config_path, is_hidden

if TYPE_CHECKING:
    from kvtop.profile.layers import Rule

BUILT_IN = Path(__file__).parent / "layers.toml"
_MAX_BYTES = 1 << 20


def layers_path(environ: Mapping[str, str] = os.environ) -> Path:
    return config_path(environ).with_name("layers.toml")


def user_rules(chosen: Path | None, environ: Mapping[str, str] = os.environ) -> tuple[Rule, ...]:
    """The rules of ``--layers``, else of the user's file, else none.

    UsageError where a file cannot be read or holds no rules: it names file, rule and line.
    """
    path = layers_path(environ) if chosen is None else chosen
    try:
        with path.open("rb") as file:
            raw = file.read(_MAX_BYTES + 1)
    except (FileNotFoundError, NotADirectoryError) as error:
        if chosen is None:
            return ()
        raise UsageError(f"--layers: cannot read {path}: {error.strerror}.") from error
    except OSError as error:
        if chosen is None and is_hidden(path):  # another user's home
            return ()
        raise UsageError(f"cannot read {path}: {error.strerror}.") from error
    # Few users have such a file: nobody else waits for the parser to load.
    from kvtop.profile.layers import RuleError, parse_rules
    from kvtop.util.user_regex import UserPattern

    if len(raw) > _MAX_BYTES:
        raise UsageError(f"{path} is longer than a file of rules can be ({_MAX_BYTES >> 20} MiB).")
    try:
        return parse_rules(raw.decode(), UserPattern)
    except UnicodeDecodeError as error:
        raise UsageError(f"{path} is not UTF-8: {error.reason}.") from error
    except RuleError as error:
        raise UsageError(f"{path}: {error}.") from error


def load_rules(chosen: Path | None, environ: Mapping[str, str] = os.environ) -> tuple[Rule, ...]:
    from kvtop.profile.layers import parse_rules

    return user_rules(chosen, environ) + parse_rules(BUILT_IN.read_text(encoding="utf-8"))
