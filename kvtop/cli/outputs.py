"""The options with which ``kvtop flame`` and ``kvtop report`` name their files and formats."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Mapping

from kvtop.cli.streams import STDOUT, write_output
from kvtop.config.settings import UsageError
from kvtop.formats.write import OutputFormat, format_for_filename, preferred_suffix
from kvtop.util.sanitize import safe_text

_DOCUMENTS = (OutputFormat.HTML, OutputFormat.MARKDOWN)
_FORMATS_BY_COMMAND = {
    "report": _DOCUMENTS,
    "flame": tuple(
        output_format for output_format in OutputFormat if output_format not in _DOCUMENTS
    ),
}
"""The output formats that each command can write. The first is its default."""
_FOR_TERMINALS = (*_DOCUMENTS, OutputFormat.FOLDED)


def add_output_arguments(parser: argparse.ArgumentParser, command: str, default_file: str) -> None:
    """Declare ``-o`` and ``--format`` for "flame" or "report"."""
    formats = _FORMATS_BY_COMMAND[command]
    parser.add_argument(
        "-o",
        "--output",
        action="append",
        metavar="FILE",
        help=f"output file, ending in {_suffixes(command)}, or - for stdout; repeatable "
        f"(default: {default_file})",
    )
    parser.add_argument(
        "--format",
        type=lambda name: _own_format(command, name),
        choices=formats,
        metavar="FORMAT",
        help=f"output format: {', '.join(formats)} (default: from -o, or {formats[0]})",
    )


def formats_by_path(
    command: str, paths: Iterable[str], chosen: OutputFormat | None
) -> dict[str, OutputFormat]:
    """Map each path to the ``chosen`` format, or else its suffix's format. Raises UsageError."""
    return {path: _format_of(command, path, chosen) for path in paths}


def write_files(contents_by_path: Mapping[str, bytes], are_named_by_user: bool) -> None:
    """Write the files. Only files that the user named are overwritten."""
    for path, content in contents_by_path.items():
        write_output(path, content, may_replace=are_named_by_user)
        # Even a script needs to be told a file name that kvtop chose.
        if path != STDOUT and (sys.stderr.isatty() or not are_named_by_user):
            print(f"kvtop: wrote {safe_text(path)}.", file=sys.stderr)


def _format_of(command: str, path: str, chosen: OutputFormat | None) -> OutputFormat:
    implied = _FORMATS_BY_COMMAND[command][0] if path == STDOUT else format_for_filename(path)
    output_format = chosen or implied
    if output_format is None:
        raise UsageError(f"{path!r} must end in {_suffixes(command)}, or add --format.")
    if path == STDOUT and sys.stdout.isatty() and output_format not in _FOR_TERMINALS:
        raise UsageError("refusing to write to a terminal; use -o out.svg, or redirect the output.")
    return _own_format(command, output_format)


def _own_format(command: str, name: str) -> OutputFormat:
    if name in _FORMATS_BY_COMMAND[command]:
        return OutputFormat(name)
    for other, formats in _FORMATS_BY_COMMAND.items():
        if name in formats:
            raise UsageError(f"kvtop {command} does not write {name}; use kvtop {other}.")
    raise UsageError(f"--format {name!r} must be one of {', '.join(_FORMATS_BY_COMMAND[command])}.")


def _suffixes(command: str) -> str:
    return ", ".join(map(preferred_suffix, _FORMATS_BY_COMMAND[command]))
