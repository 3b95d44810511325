"""Entry points of the installed commands and of ``python -m kvtop``."""

import atexit
import gc
import signal
import sys

from kvtop.util.signals import not_ignored

# During imports and at exit, Ctrl-C simply kills the process. Python would print a traceback.
_default_action = signal.SIG_DFL if not_ignored(signal.SIGINT) else signal.SIG_IGN
_python_handler = signal.signal(signal.SIGINT, _default_action)

from kvtop.cli import main as cli  # noqa: E402


def main(*command: str) -> int:
    """Run kvtop with ``command`` inserted before the command-line arguments."""
    atexit.register(gc.freeze)  # Collecting all modules and samples would only delay the exit.
    # While this is ignored, the kernel discards the exit status of every child.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        signal.signal(signal.SIGINT, _python_handler)
        return cli.main([*command, *sys.argv[1:]])
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        signal.signal(signal.SIGINT, _default_action)


# The original project's programs keep their names.
def raft_server() -> int:
    """Run ``kvtop server``."""
    return main("server")


def kv_stress_test() -> int:
    """Run ``kvtop stress``."""
    return main("stress")


def simple_stress_test() -> int:
    """Run ``kvtop simple-stress``."""
    return main("simple-stress")


if __name__ == "__main__":
    sys.exit(main())
