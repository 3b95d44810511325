"""A stored command line keeps the words whose meaning is known, and no others."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.launch_command import launch_command
from kvtop.targets.public_arguments import (
    note_own_command,
    own_arguments,
    public_arguments,
    public_command,
)
from kvtop.util import redact

WITH_SECRET = [
    "sync-shop anna {}",
    "login-as anna {}",
    "app --code={0} --code {0} -k {0} -k{0}",
    "env CODE={0} app {0}",
    "sudo -E tool {}",
    "sudo -u app tool -- {}",
    "timeout 10 ./app {}",
    "python3 -u tool.py anna:{}",
    "python3 - {}",
    "python3 -c {0} {0}",
    "bash -xec {}",
    "bash -s {}",
    "perl -0777ne {}",
    "java -Dcode={0} -jar app.jar {0}",
    "make CODE={}",
    "gcc -DCODE={} -c a.c",
    "git --no-pager log {}",
    "vault login {}",
    "flask create-user anna:{}",
    "pytest --login {}",
    "curl -A {}",
    "perf record -g ./app {}",
    "'app --url https://host/a {}'",
    "'nginx: master process nginx -g {}'",
    "'worker: {}'",
]
KEPT_WHOLE = [
    "make -j4 test",
    "git status",
    "gunicorn -w 4 shop.wsgi:app",
    "/usr/bin/python3 /srv/venv/bin/uvicorn --factory shop.asgi:create",
    "celery -A shop worker",
    "python3 -X perf -m mkdocs build --strict",
    "env node node_modules/.bin/eslint",
    "java -Xmx512m -XX:+UseG1GC -cp lib/a.jar Main",
    "x86_64-linux-gnu-gcc-12 -O2 -c parser.c -o parser.o",
    "/usr/bin/perf record -F 999 --call-graph dwarf -- ./app",
    "store --node 2",
    "python3 -P -m kvtop.workload.node.main --dir /var/store",
    "'gunicorn: worker [shop:app]'",
    "'postgres: checkpointer'",
]


@pytest.mark.parametrize("secret", ["sunshine", "4821", "x7Kq"])
@pytest.mark.parametrize("template", WITH_SECRET)
def test_a_secret_that_nothing_gives_away_is_hidden(template: str, secret: str) -> None:
    assert secret not in public_command(shlex.split(template.format(secret)), 200)


@pytest.mark.parametrize("command", KEPT_WHOLE)
def test_what_identifies_a_process_is_kept(command: str) -> None:
    argv = shlex.split(command)

    assert public_command(argv, 200) == " ".join(argv)


def test_the_names_of_options_are_kept() -> None:
    argv = ["app", "--port", "5432", "--user=anna", "-v", "-psunshine"]

    assert public_arguments(argv) == ["app", "--port", "***", "--user=***", "-v", "-p***"]


def test_a_recognized_secret_is_hidden_in_a_harmless_position() -> None:
    assert public_arguments(["make", "--token", "sunshine"]) == ["make", "--token", "***"]


def test_the_analysis_still_finds_the_hosted_application() -> None:
    command = public_command(["gunicorn", "-b", "0.0.0.0:80", "shop.wsgi:app"], 200)

    assert launch_command(command).references == {"shop"}


def test_a_file_that_the_user_has_named_is_kept_also_in_a_child(tmp_path: Path) -> None:
    (file := tmp_path / "big input.csv").touch()

    note_own_command(["report", f"--in={file}", "sunshine"])

    assert public_arguments(["parse", str(file), str(tmp_path)]) == ["parse", str(file), "***"]


def test_kvtops_own_options_are_kept_but_not_those_of_its_command() -> None:
    note_own_command(["./app", "sunshine"])

    shown = own_arguments(["record", "-F", "999", "./app", "sunshine"])

    assert shown == ["record", "-F", "999", "./app", "***"]


def test_no_redact_keeps_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redact, "_enabled", False)

    assert public_arguments(["app", "sunshine"]) == ["app", "sunshine"]


@given(st.lists(st.sampled_from(["env", "sh", "-c", "--", "-", "=", " ", "", "make", "a b"])))
def test_any_arguments_are_accepted(argv: list[str]) -> None:
    assert len(public_arguments(["sudo", *argv])) == 1 + len(argv)
