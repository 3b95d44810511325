"""Groups processes into services: simulated process trees, and real processes for their ports."""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvtop.model.events import Service
from kvtop.targets.invocation import parse_invocation
from kvtop.targets.services import ServiceFinder, as_it_is_now, selection_of
from tests.collectors.helpers import processes, read_line
from tests.machine import on_machine

FORKED, KERNEL_THREAD = 0x40, 0x200040
ANNA, BO = "54321 " * 4, "54322 " * 4
CRON = "/system.slice/cron.service"
SERVER = """\
import ctypes, os, socket, sys
listener = socket.create_server(("127.0.0.1", 0))
if os.fork():
    print(listener.getsockname()[1], flush=True)
    os.wait()
else:
    parent = ctypes.CDLL(None).syscall(434, os.getppid(), 0)  # pidfd_open, which os may lack
    __import__("select").select([parent], [], [], 60)
"""


@dataclass
class Machine:
    """A simulated /proc, as another user sees it: without executables and descriptors."""

    proc: Path

    def add(
        self,
        pid: int,
        parent: int,
        command: str,
        *,
        session: int = 1,
        group: int = 0,
        age: float = 10,
        flags: int = 0,
        cgroup: str = "/",
        uids: str = "0 0 0 0",
    ) -> None:
        words = shlex.split(command)
        directory = self.proc / str(pid)
        directory.mkdir(exist_ok=True)
        ticks = int((time.clock_gettime(time.CLOCK_BOOTTIME) - age) * os.sysconf("SC_CLK_TCK"))
        fields = f"S {parent} {group or session} {session} 0 0 {flags}{' 0' * 12} {ticks} 0 0"
        comm = Path(words[0]).name.lstrip("-")[:15]
        (directory / "stat").write_text(f"{pid} ({comm}) {fields}\n")
        (directory / "cmdline").write_text("\0".join(words) + "\0")
        (directory / "cgroup").write_text(f"0::{cgroup}\n")
        (directory / "status").write_text(f"Name:\t{comm}\nUid:\t{uids}\n")

    def run(self, scan: Callable[[], tuple[Service, ...]]) -> list[Service]:
        """Return the services other than init."""
        return [service for service in on_machine({"/proc": self.proc}, scan) if service.pid != 1]

    def services(self) -> list[Service]:
        return self.run(ServiceFinder().scan)

    def groups(self) -> list[set[int]]:
        return [set(service.pids) for service in self.services()]


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    machine = Machine(tmp_path)
    machine.add(1, 0, "/sbin/init")
    return machine


@pytest.mark.live
def test_forked_workers_join_their_daemon_even_in_sessions_of_their_own(machine: Machine) -> None:
    machine.add(10, 1, "postgres -D data", session=10, flags=FORKED)
    machine.add(11, 10, "postgres", session=11, flags=FORKED)
    assert machine.groups() == [{10, 11}]


@pytest.mark.live
def test_make_keeps_its_compilers(machine: Machine) -> None:
    machine.add(10, 1, "make -j2", session=10)
    machine.add(11, 10, "sh -c 'cd src && g++ a.cc'", session=10)
    machine.add(12, 11, "g++ a.cc", session=10)
    machine.add(13, 12, "cc1plus a.cc", session=10)
    assert machine.groups() == [{10, 11, 12, 13}]


@pytest.mark.live
@pytest.mark.parametrize("script", ["bash start.sh", "python3 start.py"])
def test_a_script_keeps_only_its_short_lived_children(machine: Machine, script: str) -> None:
    machine.add(10, 1, script, session=10)
    machine.add(11, 10, "python3 export.py", session=10)
    machine.add(12, 10, "python3 import.py", session=10)
    machine.add(13, 10, "gzip log", session=10, age=-60)  # It stays young on a slow machine.
    assert machine.groups() == [{10, 13}, {11}, {12}]


@pytest.mark.live
def test_sshd_a_login_shell_and_sudo_do_not_swallow_what_they_start(machine: Machine) -> None:
    unit = "/system.slice/ssh.service"
    machine.add(10, 1, "sshd -D", session=10, cgroup=unit)
    machine.add(11, 10, "-bash", session=11, cgroup=unit)
    machine.add(12, 11, "sudo ./hog", session=11, group=12, age=-60, cgroup=unit)
    machine.add(13, 12, "./hog", session=11, group=12, cgroup=unit)
    assert machine.groups() == [{10}, {11}, {12}, {13}]


@pytest.mark.live
def test_the_programs_of_a_systemd_service_are_one(machine: Machine) -> None:
    unit = "/system.slice/mail.service"
    machine.add(10, 1, "master", session=10, age=900, cgroup=unit)
    machine.add(11, 10, "qmgr", session=10, age=800, cgroup=unit)
    machine.add(12, 1, "logger", session=12, age=700, cgroup=unit)
    [service] = machine.services()
    assert (service.pids, service.unit) == ((10, 11, 12), "mail.service")
    assert on_machine({"/proc": machine.proc}, lambda: selection_of(service)).pids == (10, 12)


@pytest.mark.live
def test_the_daemons_of_a_unit_are_one_service_for_each_user(machine: Machine) -> None:
    machine.add(10, 1, "cron", session=10, cgroup=CRON)
    machine.add(11, 1, "shop", session=11, cgroup=CRON, uids=ANNA)
    machine.add(12, 1, "payroll", session=12, cgroup=CRON, uids=BO)
    machine.add(13, 1, "nginx", session=13, cgroup=CRON)
    machine.add(14, 13, "nginx", session=13, cgroup=CRON, uids=BO, flags=FORKED)
    assert machine.groups() == [{10}, {11}, {12, 13, 14}]


@pytest.mark.live
@pytest.mark.parametrize(("job", "session"), [("backup", 10), ("cron", 11)])
def test_a_users_job_is_not_part_of_roots_cron(machine: Machine, job: str, session: int) -> None:
    machine.add(10, 1, "cron", session=10, cgroup=CRON)
    machine.add(11, 10, job, session=session, cgroup=CRON, uids=ANNA)
    assert machine.groups() == [{10}, {11}]


@pytest.mark.live
@pytest.mark.parametrize(
    ("second_pool", "groups"), [(ANNA, [{10, 11, 12, 13}]), (BO, [{10}, {11, 13}, {12}])]
)
def test_a_master_has_the_workers_of_only_one_user(
    machine: Machine, second_pool: str, groups: list[set[int]]
) -> None:
    machine.add(10, 1, "php-fpm", session=10)
    for pid, uids in (11, ANNA), (12, second_pool), (13, ANNA):
        machine.add(pid, 10, "php-fpm", session=10, uids=uids, flags=FORKED)
    assert machine.groups() == groups


@pytest.mark.live
def test_a_setuid_program_is_its_callers(machine: Machine) -> None:
    machine.add(10, 1, "cron", session=10, cgroup=CRON)
    machine.add(11, 1, "su", session=11, cgroup=CRON, uids="54321 0 0 0")
    assert [service.user for service in machine.services()] == ["root", "54321"]


@pytest.mark.live
def test_a_container_is_apart_from_its_shim(machine: Machine) -> None:
    machine.add(10, 1, "shim", session=10)
    machine.add(11, 10, "app", session=10, cgroup=f"/system.slice/docker-{'ab' * 32}.scope")
    assert [service.container for service in machine.services()] == ["", "ab" * 6]


@pytest.mark.live
def test_kernel_threads_are_one_service(machine: Machine) -> None:
    machine.add(2, 0, "kthreadd", flags=KERNEL_THREAD)
    machine.add(3, 2, "kworker", flags=KERNEL_THREAD)
    assert [(service.name, service.pids) for service in machine.services()] == [("kernel", (2, 3))]


@pytest.mark.live
def test_a_later_scan_notices_exec(machine: Machine) -> None:
    machine.add(10, 1, "sh start.sh", session=10)

    def scan_twice() -> tuple[Service, ...]:
        finder = ServiceFinder()
        finder.scan()
        stat = machine.proc / "10/stat"
        stat.write_text(stat.read_text().replace("(sh)", "(node)"))
        (machine.proc / "10/cmdline").write_text("node\0server.js\0")
        return finder.scan()

    assert [service.name for service in machine.run(scan_twice)] == ["node server.js"]


@pytest.mark.live
def test_texts_are_redacted_and_sanitized(machine: Machine) -> None:
    machine.add(10, 1, "python3 \x1b.py --password root:hunter22", session=10)
    [service] = machine.services()
    assert (service.name, service.command) == (
        "python3 \\x1b.py",
        "python3 \\x1b.py --password ***",
    )


@pytest.mark.live
def test_two_real_servers_have_their_own_workers_and_ports() -> None:
    with processes(*[[sys.executable, "-c", SERVER]] * 2) as servers:
        ports = [int(read_line(server)) for server in servers]
        services = {service.pid: service for service in ServiceFinder().scan()}
    found = [services[server.pid] for server in servers]
    assert [(len(service.pids), service.ports) for service in found] == [(2, (p,)) for p in ports]


@pytest.mark.parametrize(
    ("comm", "command", "name"),
    [
        ("python3", "/usr/bin/python3 -X dev /srv/export.py --all", "python3 export.py"),
        ("python3.13", "python3.13 -m http.server", "python3.13 -m http.server"),
        ("python3", "python3 -uc 'print(1)'", "python3 -uc"),
        ("gunicorn", "/v/python3 /v/gunicorn -b localhost:80 shop:app", "gunicorn shop:app"),
        ("gunicorn: maste", "'gunicorn: master [shop:app]'", "gunicorn shop:app"),
        ("java", "java -Xmx1g -cp lib/a.jar Main 8", "java Main"),
        ("java", "java -jar /srv/shop.jar", "java shop.jar"),
        ("nginx", "'nginx: master process /usr/sbin/nginx'", "nginx"),
        ("redis-server", "'/usr/bin/redis-server 127.0.0.1:6379'", "redis-server"),
        ("bash", "-bash", "bash"),
        ("bash", "bash /dev/fd/3", "bash"),
        ("app", "'/opt/My Programs/app' -v", "app"),
        ("zombie", "", "zombie"),
    ],
)
def test_a_name_tells_scripts_apart(comm: str, command: str, name: str) -> None:
    assert parse_invocation(comm, shlex.split(command)).name == name


@pytest.mark.live
def test_an_orphan_cannot_hide_in_init_by_taking_its_name(machine: Machine) -> None:
    machine.add(10, 1, "/sbin/init", session=10)
    assert machine.groups() == [{10}]


@pytest.mark.live
def test_a_command_line_that_never_comes_does_not_stop_the_scan(machine: Machine) -> None:
    for pid in (10, 11, 12):
        machine.add(pid, 1, f"python3 job{pid}.py", session=pid)
    (machine.proc / "11/cmdline").unlink()
    os.mkfifo(machine.proc / "11/cmdline")

    names = [service.name for service in machine.services()]

    assert names == ["python3 job10.py", "python3", "python3 job12.py"]


@pytest.mark.live
def test_a_service_has_exited_if_another_process_has_its_pid(machine: Machine) -> None:
    machine.add(10, 1, "nginx", session=10, age=20)
    (listed,) = machine.services()
    machine.add(10, 1, "nginx", session=10, age=5)

    assert on_machine({"/proc": machine.proc}, lambda: as_it_is_now(listed)) is None


@pytest.mark.live
def test_a_stranger_with_the_pid_of_a_former_worker_is_left_out(machine: Machine) -> None:
    machine.add(10, 1, "nginx", session=10)
    machine.add(11, 10, "nginx", session=10, flags=FORKED)
    (listed,) = machine.services()
    machine.add(11, 1, "gpg-agent", session=11)

    running = on_machine({"/proc": machine.proc}, lambda: as_it_is_now(listed))

    assert running is not None and running.pids == (10,)


@pytest.mark.live
def test_a_name_comes_from_the_start_of_a_huge_command_line(machine: Machine) -> None:
    machine.add(10, 1, f"java -cp {'lib.jar:' * 4000} Shop {('x' * 500 + ' ') * 99} late:app")
    assert [service.name for service in machine.services()] == ["java Shop"]
