"""A source map is read with the permissions of the process whose script names it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvtop.symbols.mapped_scripts import MappedScripts
from tests.collectors.helpers import read_line, send_line
from tests.security.attacker import ATTACKER, Sandbox
from tests.symbols.bundles import deploy


@pytest.mark.e2e
@pytest.mark.parametrize(("mode", "name"), [(0o644, "priceBasket"), (0o600, "w")])
def test_a_map_that_root_has_loaded_is_shared_only_with_its_readers(
    mode: int, name: str, sandbox: Sandbox
) -> None:
    function = deploy(sandbox.directory)
    script = Path(function.file)
    script.parent.chmod(0o755)
    script.chmod(0o644)
    Path(f"{script}.map").chmod(mode)
    target = sandbox.start_python("print(1); input()")
    scripts = MappedScripts()

    scripts.load((os.getpid(), function.file))
    scripts.load((target.pid, function.file))

    assert scripts.original(os.getpid(), function).name == "priceBasket"
    assert scripts.original(target.pid, function).name == name


@pytest.mark.e2e
def test_the_sources_in_a_map_do_not_pass_to_the_next_user_of_a_pid(sandbox: Sandbox) -> None:
    function, scripts = deploy(sandbox.root_only), MappedScripts()
    code = f"import os; print(1); input(); os.setuid({ATTACKER}); print(2); input()"
    process = sandbox.start_python(code, user=0)
    scripts.load((process.pid, function.file))
    source = scripts.original(process.pid, function).file
    assert scripts.content(process.pid, source)

    send_line(process, b"go")
    read_line(process)

    assert scripts.content(process.pid, source) is None
