"""The errors that sessions raise."""


class StartError(Exception):
    """The run could not start. The message gives the reason, and kvtop exits with 1."""


class FaultError(Exception):
    """A fault cannot be injected now. The message gives the reason."""
