"""The error for bad input. Short commands import it from here, without the settings of a run."""


class UsageError(Exception):
    """Bad input. The message says what is wrong and how to fix it; the exit code is 2."""
