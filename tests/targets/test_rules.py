"""Tests selecting real processes by name, cgroup, container and systemd unit."""

from __future__ import annotations

import os
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.linux.process_owner import FirstOwners
from kvtop.linux.procfs import descendants
from kvtop.targets import rules
from kvtop.targets.attach import AttachError, children
from kvtop.targets.lookup import find_services
from kvtop.targets.rules import MAX_TARGETS, ProcessSelection, find
from tests.collectors.helpers import processes, read_line
from tests.environment import NOBODY, OTHER_USER, SYS_ADMIN, needs
from tests.machine import make_process, on_machine

MOUNTS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd")
CONTAINER = uuid.uuid4().hex * 2


@pytest.fixture
def mark() -> str:
    """Return a string that occurs in no other command line."""
    return f"kvtop-{uuid.uuid4().hex}"


@pytest.fixture
def sleepers(mark: str) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start three processes with the mark in their command lines."""
    code = "import time; print(1, flush=True); time.sleep(60)"
    with processes(*[[sys.executable, "-c", code, mark]] * 3) as started:
        assert all(map(read_line, started))
        yield started


class Cgroup:
    """A cgroup with one process in it."""

    def __init__(self, inner: str) -> None:
        self.inner = inner
        self.process = subprocess.Popen(["sleep", "60"])
        self.path: Path | None = None
        self._created: list[Path] = []
        for mount in MOUNTS:
            try:
                self._make(Path(mount), inner)
                return
            except OSError:
                continue

    def _make(self, mount: Path, inner: str) -> None:
        path = mount
        if not (mount / "cgroup.procs").exists():
            raise OSError("no hierarchy")
        for part in inner.strip("/").split("/"):
            path /= part
            if not path.exists():
                path.mkdir()
                self._created.append(path)
        (path / "cgroup.procs").write_text(str(self.process.pid))
        self.path = path

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for path in reversed(self._created):
            # A process that was just reaped may keep its cgroup busy for a moment.
            for _ in range(200):
                try:
                    path.rmdir()
                    break
                except OSError:
                    time.sleep(0.01)


@pytest.fixture
def group(request: pytest.FixtureRequest) -> Iterator[Cgroup]:
    cgroup = Cgroup(request.param)
    if cgroup.path is None:
        cgroup.close()
        pytest.skip("cannot create a cgroup here")
    yield cgroup
    cgroup.close()


@pytest.mark.live
def test_a_name_selects_all_matching_processes(
    mark: str, sleepers: list[subprocess.Popen[bytes]]
) -> None:
    selected = find(ProcessSelection(name=f"{mark}$"))
    assert set(selected.pids) == {process.pid for process in sleepers}
    assert selected.warning == ""
    with pytest.raises(AttachError, match="no process has a name or command line that matches"):
        find(ProcessSelection(name=f"^{mark}"))


@pytest.mark.live
def test_kvtop_and_its_ancestors_are_not_selected(mark: str) -> None:
    # The pattern is in its own command line, and in that of its parent.
    code = (
        "import sys; from kvtop.targets.rules import ProcessSelection, find\n"
        "from kvtop.targets.attach import AttachError\n"
        "try: print(find(ProcessSelection(name=sys.argv[1])).pids)\n"
        "except AttachError as error: print(error)"
    )
    script = (
        f"import subprocess, sys; subprocess.run([sys.executable, '-c', {code!r}, sys.argv[1]])"
    )
    assert b"no process has a name" in subprocess.check_output([sys.executable, "-c", script, mark])


@pytest.mark.live
def test_a_name_skips_kvtop_and_tools_that_only_mention_the_program(tmp_path: Path) -> None:
    def named(pattern: str) -> tuple[int, ...]:
        return on_machine({"/proc": tmp_path}, lambda: find(ProcessSelection(name=pattern)).pids)

    for pid, parent, command in (
        (10, 1, "/usr/bin/python3 /usr/local/bin/kvtop --attach-name redis-server"),
        (11, 10, "perf record -p 7 -o redis-server"),
        (12, 1, "python3 -X dev -m kvtop watch --attach-name redis-server"),
        (13, 1, "sh -c redis-server& sleep 9"),
        (14, 1, "tail -f /var/log/redis-server.log"),
        (15, 1, "sudo kvtop watch --attach-name redis-server"),
        (20, 1, "java -jar redis-server.jar"),
        (21, 1, "bash ./redis-server.sh"),
        (22, 1, "perf bench"),
    ):
        make_process(tmp_path, pid, parent, command)
    assert named("redis-server") == (20, 21)
    assert named("perf") == (22,)
    assert named("tail -f") == (14,)
    make_process(tmp_path, 30, 1, "redis-server *:6379")
    assert named("redis-server") == (30,)


@pytest.mark.live
def test_a_pattern_does_not_backtrack(tmp_path: Path) -> None:
    make_process(tmp_path, 10, 1, f"worker {'a' * 80}!")
    make_process(tmp_path, 11, 1, f"worker {'a' * 80}")
    selected = on_machine({"/proc": tmp_path}, lambda: find(ProcessSelection(name="(a+)+$")))
    assert selected.pids == (11,)


@pytest.mark.live
def test_too_many_matches_are_capped_with_a_note(tmp_path: Path) -> None:
    for pid in range(10, 13 + MAX_TARGETS):
        make_process(tmp_path, pid, 1, "worker")
    selected = on_machine({"/proc": tmp_path}, lambda: find(ProcessSelection(name="worker")))
    assert selected.pids == tuple(range(10, 10 + MAX_TARGETS))
    assert selected.beyond_limit == tuple(range(10 + MAX_TARGETS, 13 + MAX_TARGETS))
    assert selected.warning == "67 processes match, of which 64 are profiled."


@pytest.mark.live
def test_running_children_are_found() -> None:
    code = (
        "import subprocess; p = subprocess.Popen(['sleep', '60'])\n"
        "print(p.pid, flush=True); p.wait()"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    child = int(parent.stdout.readline())
    try:
        assert [process.pid for process in children((parent.pid,))] == [child]
        selected = [process.pid for process in children((os.getppid(), parent.pid))]
        assert child in selected and not {os.getpid(), parent.pid} & set(selected)
        # kvtop's own children do not count as descendants of the shell that started it.
        assert not {os.getpid(), parent.pid, child} & {*descendants(os.getppid())}
    finally:
        os.kill(child, 9)
        parent.communicate()


@pytest.mark.live
@pytest.mark.parametrize("group", [f"/kvtop-test-{os.getpid()}/inner"], ids=["own"], indirect=True)
def test_a_cgroup_includes_its_subgroups(group: Cgroup) -> None:
    top = group.inner.rpartition("/")[0]
    for text in (group.inner, top, str(group.path), top.strip("/")):
        assert find(ProcessSelection(cgroup=text)).pids == (group.process.pid,)
    assert group.path is not None
    group.process.kill()
    group.process.wait()
    with pytest.raises(AttachError, match="no process runs in the cgroup"):
        find(ProcessSelection(cgroup=group.inner))


def test_a_missing_cgroup_is_refused() -> None:
    with pytest.raises(AttachError, match="there is no cgroup /kvtop/nowhere"):
        find(ProcessSelection(cgroup="/kvtop/nowhere"))


def test_the_root_cgroup_is_refused() -> None:
    with pytest.raises(AttachError, match="-a profiles the whole machine"):
        find(ProcessSelection(cgroup="/"))


@pytest.mark.live
@pytest.mark.parametrize("group", [f"/docker/{CONTAINER}"], ids=["docker"], indirect=True)
def test_a_container_is_found_by_an_id_prefix(group: Cgroup) -> None:
    for text in (CONTAINER[:12], CONTAINER):
        assert find(ProcessSelection(container=text)).pids == (group.process.pid,)


@pytest.mark.live
@pytest.mark.parametrize(
    "group", [f"/kvtop.slice/docker-{CONTAINER}.scope"], ids=["docker scope"], indirect=True
)
def test_a_container_is_found_by_its_docker_name(group: Cgroup, tmp_path: Path) -> None:
    directory = tmp_path / "docker" / "containers" / CONTAINER
    directory.mkdir(parents=True)
    (directory / "config.v2.json").write_text('{"Name": "/web"}')
    selected = on_machine({"/var/lib": tmp_path}, lambda: find(ProcessSelection(container="web")))
    assert selected.pids == (group.process.pid,)
    with pytest.raises(AttachError, match="found no process in a container db"):
        find(ProcessSelection(container="db"))


@pytest.mark.live
@pytest.mark.parametrize("group", ["/lxc.payload.kvtop-test"], indirect=True)
def test_an_lxc_container_is_found_by_its_cgroup(group: Cgroup) -> None:
    assert find(ProcessSelection(container="kvtop-test")).pids == (group.process.pid,)


@pytest.mark.live
@pytest.mark.parametrize("group", ["/kvtop.slice/kvtop-test.service"], indirect=True)
def test_a_unit_is_found_with_and_without_its_suffix(group: Cgroup) -> None:
    assert find(ProcessSelection(unit="kvtop-test")).pids == (group.process.pid,)
    assert find(ProcessSelection(unit="kvtop-test.service")).pids == (group.process.pid,)
    assert find(ProcessSelection(unit="kvtop.slice")).pids == (group.process.pid,)
    with pytest.raises(AttachError, match=r"unit kvtop-te\.service; see systemctl status"):
        find(ProcessSelection(unit="kvtop-te"))


@pytest.mark.live
@pytest.mark.parametrize("group", ["/kvtop.slice/kvtop-test.service"], indirect=True)
@pytest.mark.parametrize("name", ["kvtop-test", "kvtop-test.service"])
def test_a_name_that_no_program_has_may_be_a_unit(group: Cgroup, name: str) -> None:
    assert find(find_services([name], FirstOwners())).pids == (group.process.pid,)


def user_unit(uid: int) -> str:
    return f"/user.slice/user-{uid}.slice/user@{uid}.service/app.slice/web.service"


def place_in_cgroups(monkeypatch: pytest.MonkeyPatch, paths: dict[int, str]) -> None:
    """Pretend that processes are in these cgroups, which only root could create."""
    monkeypatch.setattr(rules, "cgroups_of", lambda pid: [paths[pid]] if pid in paths else [])


@pytest.mark.parametrize(
    "path",
    [
        user_unit(os.geteuid() + 1),
        "/system.slice/delegated.service/web.service",
        "/machine.slice/machine-guest.scope/system.slice/web.service",
        "/docker/abc/system.slice/web.service",
    ],
)
def test_a_unit_of_somebody_else_is_not_selected(
    monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    place_in_cgroups(monkeypatch, {os.getpid(): path})

    with pytest.raises(AttachError, match="for one of another user, use --cgroup"):
        find(ProcessSelection(unit="web"))


@pytest.mark.live
@pytest.mark.parametrize("root", ["", "/docker/abc"])
@pytest.mark.parametrize("path", ["/system.slice/web.service/workers", user_unit(os.geteuid())])
def test_a_unit_of_the_system_or_of_our_own_is_selected(
    monkeypatch: pytest.MonkeyPatch, root: str, path: str
) -> None:
    place_in_cgroups(monkeypatch, {1: f"{root}/init.scope", os.getpid(): root + path})

    assert find(ProcessSelection(unit="web")).pids == (os.getpid(),)


@pytest.mark.live
@needs(OTHER_USER)
@pytest.mark.parametrize("name", ["web", CONTAINER], ids=["name", "ID"])
def test_a_container_that_another_user_has_named_is_not_selected(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, name: str
) -> None:
    place_in_cgroups(monkeypatch, {os.getpid(): f"/delegated/{name}.scope"})
    monkeypatch.setattr(rules, "_cgroup_mounts", lambda: [str(tmp_path)])
    (tmp_path / "delegated").mkdir()
    assert find(ProcessSelection(container=name)).pids == (os.getpid(),)

    os.chown(tmp_path / "delegated", NOBODY, NOBODY)

    with pytest.raises(AttachError, match="found no process in a container"):
        find(ProcessSelection(container=name))


@pytest.mark.live
@needs(OTHER_USER)
@needs(SYS_ADMIN)  # In a container, the advice is not sudo.
def test_processes_of_other_users_are_refused(
    mark: str, sleepers: list[subprocess.Popen[bytes]]
) -> None:
    code = (
        "import os, sys; from kvtop.targets.rules import ProcessSelection, find\n"
        "from kvtop.targets.attach import AttachError\n"
        "import re2  # now, since the next user may be unable to read the checkout\n"
        "os.setgroups([]); os.setgid(65534); os.setuid(65534)\n"
        "try: find(ProcessSelection(name=sys.argv[1][::-1]))\n"
        "except AttachError as error: print(error)"
    )
    output = subprocess.check_output([sys.executable, "-c", code, mark[::-1]], text=True)
    assert "the 3 processes of" in output
    assert "belong to other users: start kvtop with sudo" in output
