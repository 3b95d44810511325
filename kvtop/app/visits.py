"""Makes the sessions that the user opens from another: the machine, and one of its services.

The run from which one was opened goes on meanwhile, and escape returns to it. These functions
block, so the UI calls them in a thread.
"""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module

from kvtop.collectors.targets.services import as_it_is_now, selection_of
from kvtop.config.settings import Config, NoTargetError
from kvtop.events import Service, pid_on_host
from kvtop.session import make_session
from kvtop.session.base import Session
from kvtop.util.sanitize import safe_text

_INHERITED_OPTIONS = (
    *("frequency", "call_graph", "runtime_frames", "no_requests", "no_bpf", "hops", "readonly"),
    *("window", "layers", "output_dir", "refresh", "theme", "no_redact"),
    *("ssh", "ssh_command", "ssh_sudo"),
)
"""Those that say how and where to look. The target, recording and load belong to one run."""
_NEEDED_AT_START = (
    "kvtop.app.screens.machine",
    "kvtop.collectors.bpf.collector",
    "kvtop.collectors.runtimes.async_tasks",
    "kvtop.collectors.runtimes.driver.collector",
    "kvtop.session.runtime_sampling",
)
"""A starting session would import these on the event loop, and so freeze the screen."""


def machine_session(origin: Session) -> Session:
    """Return a session for the whole of the machines that another session profiles."""
    return _session(replace(_inherited(origin.config), all=True))


def service_session(machine: Session, service: Service, host: str) -> Session:
    """Return a session that attaches to a service. ``host`` is empty unless there are several."""
    config = _inherited(machine.config)
    if not config.ssh:
        # The row may be old, for example on a paused screen.
        if (running := as_it_is_now(service)) is None:
            raise NoTargetError(f"{safe_text(service.name)} (PID {service.pid}) has exited.")
        return _session(replace(config, attach=selection_of(running).pids))
    address = config.ssh[machine.state.info.hosts.index(host) if host else 0]
    return _session(replace(config, ssh=(address,), attach=(pid_on_host(service.pid),)))


def _inherited(config: Config) -> Config:
    return Config(**{name: getattr(config, name) for name in _INHERITED_OPTIONS})


def _session(config: Config) -> Session:
    for module in _NEEDED_AT_START:
        import_module(module)
    if not config.ssh:
        return make_session(config)
    from kvtop.remote.session import RemoteSession  # slow to import

    return RemoteSession(config, reconnect=True)
