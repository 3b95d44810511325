"""A minified TypeScript bundle is profiled under the names, files and lines of its sources."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.events import ON_CPU
from kvtop.model.profile.code_origin import is_package_code
from tests.collectors.helpers import processes, running, until
from tests.environment import needs_perf
from tests.runtimes.samples import RuntimeSamples
from tests.symbols.bundles import bundle, needs_esbuild

pytestmark = [pytest.mark.live, needs_esbuild]

SHOP = """\
import { addTax } from "tax";
globalThis.padding = "%s";
const priceBasket = (basket: number): number => addTax(basket) + 1;
for (;;) priceBasket(1e6);
"""
TAX = """
export function addTax(items) {
  let sum = 0;
  for (let item = 0; item < items; item++) sum += item % 7;
  return sum;
}
"""


@pytest.mark.parametrize(
    ("options", "text"),
    [
        pytest.param(["--sourcemap"], "", id="file"),
        pytest.param(["--sourcemap=inline", "--charset=utf8"], "😀😀", id="inline"),
        pytest.param(["--sourcemap", "--sources-content=false"], 5_000_000 * "x", id="large"),
    ],
)
@needs_perf
async def test_every_sample_has_the_original_functions(
    options: list[str], text: str, tmp_path: Path
) -> None:
    sources = {"src/shop.ts": SHOP % text, "node_modules/tax/index.js": TAX}
    script = bundle(tmp_path, sources, *options)
    shutil.rmtree(tmp_path / "src")
    samples = RuntimeSamples()

    with processes(["node", "--no-turbo-inlining", str(script)]) as (node,):
        async with running(RuntimeDriver(samples.table, [node.pid]), samples.emit):
            await until(lambda: len(samples.in_function(ON_CPU, "addTax")) >= 10)

    frames = {frame for sample in samples.of(ON_CPU) for frame in samples.frames(sample)}
    named = {frame for frame in frames if frame.symbol != "(anonymous)"}
    own = {frame for frame in named if frame.file.startswith(str(tmp_path))}
    assert {(frame.symbol, frame.file, frame.line, is_package_code(frame)) for frame in own} == {
        ("priceBasket", f"{tmp_path}/src/shop.ts", 3, False),
        ("addTax", f"{tmp_path}/node_modules/tax/index.js", 2, True),
    }
