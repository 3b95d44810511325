"""``kvtop serve``: serves the UI to a browser."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys

from kvtop.cli.main import build_parser, main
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
    if load(build_parser().parse_args(arguments.arguments)).headless:
        raise UsageError("kvtop serve shows the UI; remove --batch, --json and --once.")
    try:
        from kvtop.cli.web_server import WebServer
    except ModuleNotFoundError as error:
        sudo = "" if os.access(sys.prefix, os.W_OK) else "sudo "
        python = shlex.quote(sys.executable)
        raise UsageError(
            "kvtop serve needs the optional serve extra. In the kvtop source directory, run: "
            f"{sudo}{python} -P -m pip install '.[serve]'"
        ) from error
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
