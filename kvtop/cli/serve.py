"""``kvtop serve``: the same screen in a browser."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys

from kvtop.config.settings import UsageError, load
from kvtop.config.values import integer

_DESCRIPTION = """\
Serve the screen to a browser on this machine: every window that opens the link runs a kvtop.

  kvtop serve
  kvtop serve --port 8080 -- --attach 4211
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.add_argument(
        "--port", type=integer(1, 65535), default=8000, metavar="N", help="TCP port (8000)"
    )
    parser.add_argument("arguments", nargs="*", metavar="OPTION", help="options of kvtop, after --")


def run(arguments: argparse.Namespace) -> int:
    from kvtop.cli.main import build_parser

    # Check the options here, so that a mistake does not appear in every window.
    if load(build_parser().parse_args(arguments.arguments)).headless:
        raise UsageError("a browser shows the screen: leave --batch, --json and --once away.")
    try:
        from kvtop.cli.web_server import WebServer
    except ModuleNotFoundError as error:
        sudo = "" if os.access(sys.prefix, os.W_OK) else "sudo "
        python = shlex.quote(sys.executable)
        raise UsageError(
            f"kvtop serve needs one more package: {sudo}{python} -P -m pip install textual-serve"
        ) from error
    try:
        WebServer(arguments.arguments, arguments.port).serve()
    except OSError as error:
        print(f"kvtop: port {arguments.port} cannot be used: {error.strerror}.", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    # The web server runs this module for each window; it ends with the server.
    from kvtop.cli.main import main
    from kvtop.workload.process import die_with_parent

    die_with_parent(int(sys.argv[1]), signal.SIGTERM)
    sys.exit(main(sys.argv[2:]))
