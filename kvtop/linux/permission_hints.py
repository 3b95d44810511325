"""Says how to get a missing permission: with sudo, a sysctl or an option of the container."""

from __future__ import annotations

import os

from kvtop.linux.permissions import Permissions, read_paranoid, read_permissions
from kvtop.linux.procfs import has_host_pids

_SECCOMP_OPTION = "--security-opt seccomp=unconfined"
_ADMIN_OPTION = "--cap-add SYS_ADMIN"
_OTHER_OPTIONS = f"--cap-add SYS_PTRACE --cap-add SYSLOG {_SECCOMP_OPTION}"
_OPTIONS_WITH_PERFMON = f"--cap-add PERFMON --cap-add BPF {_OTHER_OPTIONS}"
_OPTIONS_WITH_ADMIN = f"{_ADMIN_OPTION} {_OTHER_OPTIONS}"
_MAX_PARANOID_OF_MAINLINE = 2
ON_HOST = "run kvtop on the host"
_RESTART_CONTAINER = "start the container with {}, or " + ON_HOST
_PTRACE_HINT = f"add --cap-add SYS_PTRACE to the container, or {ON_HOST}"
CONTAINER_HINTS = (
    *map(_RESTART_CONTAINER.format, (_OPTIONS_WITH_PERFMON, _OPTIONS_WITH_ADMIN, _SECCOMP_OPTION)),
    _PTRACE_HINT,
)
"""Container advice that several collectors may give, which a report prints only once."""


def permission_hint(paranoid: int | None = None) -> str:
    """Return advice on how to get permission to profile, such as "start kvtop with sudo".

    ``paranoid`` is the value of kernel.perf_event_paranoid that would suffice, if there is one.
    """
    permissions = read_permissions()
    if permissions.in_user_namespace:
        return ON_HOST
    if not permissions.sudo_helps:
        return container_hint(permissions, read_paranoid())
    if permissions.container_lacks_ptrace:
        return _PTRACE_HINT
    if paranoid is not None and permissions.on_host:
        return f"run sudo sysctl kernel.perf_event_paranoid={paranoid}, or start kvtop with sudo"
    return "start kvtop with sudo"


def lacks_sys_admin(permissions: Permissions, paranoid: int | None) -> bool:
    """Return whether perf may need CAP_SYS_ADMIN, which this process does not have.

    Debian's and Ubuntu's kernels have levels of kernel.perf_event_paranoid above 2, and use them by
    default. At those levels, CAP_PERFMON does not suffice.
    """
    is_strict = (paranoid or 0) > _MAX_PARANOID_OF_MAINLINE
    return is_strict and "SYS_ADMIN" not in permissions.capabilities


def container_options(permissions: Permissions, paranoid: int | None) -> str:
    """Return the ``docker run`` options that a container needs for perf to work."""
    if lacks_sys_admin(permissions, paranoid):
        return _OPTIONS_WITH_ADMIN
    return _SECCOMP_OPTION if permissions.perfmon else _OPTIONS_WITH_PERFMON


def container_hint(permissions: Permissions, paranoid: int | None) -> str:
    """Return the advice to start the container with `container_options`."""
    return _RESTART_CONTAINER.format(container_options(permissions, paranoid))


def ptrace_permission_hint() -> str:
    """Return advice on how to get permission to read another process's memory."""
    if read_permissions().on_host:
        return f"{permission_hint()}, or run sudo sysctl kernel.yama.ptrace_scope=0"
    return permission_hint()


def other_processes_hint() -> str:
    """Return a suffix for "no such process" errors inside a container, or else ""."""
    if has_host_pids() or (read_permissions().on_host and os.getpid() != 1):
        return ""
    return " in this container (to see others, start it with --pid container:NAME or --pid host)"
