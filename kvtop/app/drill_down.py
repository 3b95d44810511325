"""Creates the sessions that the user opens from another session: the machine or a service.

The original run continues meanwhile, and Escape returns to it. These functions block, so the UI
calls them in a thread.
"""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module

from kvtop.config.settings import Config, NoTargetError
from kvtop.model.events import Service
from kvtop.session import make_session
from kvtop.session.base import Session
from kvtop.targets.services import as_it_is_now, selection_of
from kvtop.util.sanitize import safe_text

_INHERITED_OPTIONS = (
    *("frequency", "call_graph", "runtime_frames", "no_requests", "no_bpf", "hops", "readonly"),
    *("window", "output_dir", "refresh", "theme", "no_redact", "cacert", "cert", "key"),
    "has_exact_frequency",
)
"""The options that a drill-down session copies from its parent. Options for the target, recording
and load are not copied, because they belong to one run."""
_NEEDED_AT_START = (
    "kvtop.app.screens.machine",
    "kvtop.session.cluster.running",
    "kvtop.collectors.bpf.collector",
    "kvtop.collectors.async_tasks",
    "kvtop.collectors.runtime_sampler.collector",
)
"""Modules to import in the worker thread before a session starts. The session would otherwise
import them on the event loop, which freezes the screen."""


def machine_session(origin: Session) -> Session:
    """Return a session for the whole machine, with the options of another session."""
    return _session(replace(_inherited(origin.config), all=True))


def service_session(machine: Session, service: Service) -> Session:
    """Return a session that attaches to one of the machine's services."""
    # The row may be old, for example on a paused screen.
    if (running := as_it_is_now(service)) is None:
        raise NoTargetError(f"{safe_text(service.name)} (PID {service.pid}) has exited.")
    return _session(replace(_inherited(machine.config), attach=selection_of(running).pids))


def _inherited(config: Config) -> Config:
    return Config(**{name: getattr(config, name) for name in _INHERITED_OPTIONS})


def _session(config: Config) -> Session:
    for module in _NEEDED_AT_START:
        import_module(module)
    return make_session(config)
