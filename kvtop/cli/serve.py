"""``kvtop serve``: serves the UI to a browser."""

from __future__ import annotations

import argparse
import signal
import sys

from kvtop.cli.main import build_parser, main
from kvtop.config.extras import missing_extra
from kvtop.config.settings import UsageError, load
from kvtop.config.values import MAX_PORT, integer

_DESCRIPTION = """\
Serve the UI to a browser on this machine. Each window that opens the link runs its own kvtop.
This command needs the optional "serve" extra.

  kvtop serve
  kvtop serve --port 8080 -- --attach 4211
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.add_argument(
        "--port",
        type=integer(1, MAX_PORT),
        default=8000,
        metavar="N",
        help="TCP port (default: %(default)s)",
    )
    parser.add_argument("arguments", nargs="*", metavar="OPTION", help="kvtop options, after --")


def run(arguments: argparse.Namespace) -> int:
    """Serve until interrupted."""
    # Check the options here, so that a mistake does not appear in every window.
    config = load(build_parser().parse_args(arguments.arguments))
    if config.headless:
        raise UsageError("kvtop serve shows the UI; remove --batch, --json and --once.")
    if config.metrics is not None:
        raise UsageError("the windows of kvtop serve cannot share one port; remove --metrics.")
    try:
        from kvtop.cli.web_server import WebServer
    except ModuleNotFoundError as error:
        raise missing_extra("kvtop serve", "serve") from error
    try:
        WebServer(arguments.arguments, arguments.port).serve()
    except OSError as error:
        print(f"kvtop: cannot listen on port {arguments.port}: {error.strerror}.", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    # The web server runs this module for each window. It must not outlive the server.
    from kvtop.workload.process import die_with_parent

    die_with_parent(int(sys.argv[1]), signal.SIGTERM)
    sys.exit(main(sys.argv[2:]))
