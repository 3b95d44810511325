"""A source map is read with the permissions of the process whose script names it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvtop.symbols.mapped_scripts import MappedScripts
from tests.security.attacker import Sandbox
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
