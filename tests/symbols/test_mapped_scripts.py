"""How the source map of a script is found, and where its sources are."""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path

import pytest

from kvtop.collectors.source_code import SourceError, read_source
from kvtop.symbols import mapped_scripts
from kvtop.symbols.mapped_scripts import MAPPED_SCRIPTS, MappedScripts
from kvtop.symbols.source_maps import ScriptFunction
from tests.symbols.bundles import MAP, deploy

pytestmark = pytest.mark.live

PID = os.getpid()


def restore(scripts: MappedScripts, function: ScriptFunction) -> ScriptFunction:
    scripts.load((PID, function.file))
    return scripts.original(PID, function)


@pytest.mark.parametrize(
    "url",
    [
        "shop.js.map",
        "../dist/shop%2Ejs.map",
        "file://{directory}/dist/shop.js.map",
        "data:application/json;charset=utf-8;base64,"
        + base64.b64encode(json.dumps(MAP).encode()).decode(),
    ],
    ids=["name", "relative", "absolute", "inline"],
)
def test_a_local_map_is_used(url: str, tmp_path: Path) -> None:
    function = deploy(tmp_path, url.format(directory=tmp_path))

    original = restore(MappedScripts(), function)

    assert original == ScriptFunction("priceBasket", f"{tmp_path}/src/shop.ts", 2)


@pytest.mark.parametrize(
    "url",
    ["http://localhost/shop.js.map", "missing.map", "/dev/zero", "data:;base64,A", 'shop.js.map";'],
)
def test_any_other_url_leaves_the_function_alone(url: str, tmp_path: Path) -> None:
    function = deploy(tmp_path, url)

    assert restore(MappedScripts(), function) == function


def test_a_source_with_a_bundlers_url_is_put_inside_the_script(tmp_path: Path) -> None:
    function = deploy(tmp_path, sources=["webpack://shop/../../node_modules/tax/index.js"])

    original = restore(MappedScripts(), function)

    assert original.file == f"{function.file}/node_modules/tax/index.js"


def test_the_sources_of_a_package_stay_in_it(tmp_path: Path) -> None:
    function = deploy(tmp_path / "node_modules/tax", sources=["/home/author/tax.ts"])

    assert restore(MappedScripts(), function).file == f"{function.file}/home/author/tax.ts"


def test_a_map_that_appears_later_does_not_rename_a_function(tmp_path: Path) -> None:
    scripts = MappedScripts()
    restore(scripts, deploy(tmp_path, "missing.map"))
    function = deploy(tmp_path)

    assert restore(scripts, function) == function


def test_a_map_that_is_deleted_later_is_still_used(tmp_path: Path) -> None:
    scripts, function = MappedScripts(), deploy(tmp_path)
    restore(scripts, function)
    Path(f"{function.file}.map").unlink()

    assert restore(scripts, function).name == "priceBasket"


@pytest.mark.parametrize("limit", ["_MAX_TOTAL_BYTES", "_MAX_SCRIPTS"])
def test_beyond_a_limit_no_more_maps_are_loaded(
    limit: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scripts, first, second = MappedScripts(), deploy(tmp_path / "a"), deploy(tmp_path / "b")
    restore(scripts, first)
    monkeypatch.setattr(mapped_scripts, limit, 0)

    assert restore(scripts, second) == second
    assert restore(scripts, first).name == "priceBasket"


def test_no_map_is_loaded_once_the_time_for_that_is_used_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mapped_scripts, "_BURST_SECONDS", 1e-9)
    monkeypatch.setattr(mapped_scripts, "_SHARE_OF_TIME", 1e-9)
    scripts, first, second = MappedScripts(), deploy(tmp_path / "a"), deploy(tmp_path / "b")

    assert restore(scripts, first).name == "priceBasket"
    assert restore(scripts, second) == second


def test_a_source_that_was_not_deployed_is_read_from_the_map(tmp_path: Path) -> None:
    original = restore(MAPPED_SCRIPTS, deploy(tmp_path))

    source = read_source(PID, original.file)

    assert source.line(original.line) == "function priceBasket(): void {}"


def test_one_process_does_not_get_the_sources_in_anothers_map(tmp_path: Path) -> None:
    original = restore(MAPPED_SCRIPTS, deploy(tmp_path))

    with pytest.raises(SourceError):
        read_source(os.getppid(), original.file)
