"""The names, files and lines that a source map gives to functions."""

from __future__ import annotations

import json
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.symbols import source_maps
from kvtop.symbols.source_maps import ScriptFunction, SourceMap, SourceMapError
from tests.symbols.bundles import COLUMN_OF_PARAMETERS, MAP, SCRIPT, bundle, needs_esbuild

MINIFIED = ScriptFunction("w", "/dist/shop.js", 1, COLUMN_OF_PARAMETERS)
ORIGINAL = ScriptFunction("priceBasket", "../src/shop.ts", 2)


def parse(document: object, script: str = SCRIPT) -> SourceMap:
    return SourceMap(script, json.dumps(document).encode(), str)


def test_the_size_counts_text_that_one_wide_character_has_inflated() -> None:
    text = "😀" + "a" * 100_000

    assert parse(MAP | {"sourcesContent": [text]}).size > 4 * len(text)


EVERY_KIND = """\
export const sign = "😀😀😀";
export function declared(basket: number): number { return basket; }
export async function awaited<T>(basket: T) { return basket; }
export function* generated() { yield 1; }
export const arrow = (basket: number): number => basket + 1;
export const asyncArrow: Function = async (basket, tax) => basket + tax;
export const expression = function (basket) { return basket; };
class Basket {
  items = [];
  constructor(owner: string) { this.items.push(owner); }
  total() { return 1; }
}
export { Basket };
export const method = Basket.prototype.total;
export const callback = [basket => basket][0];
"""
PRINT_LOCATIONS = """
const session = new (require("inspector").Session)();
session.connect();
for (globalThis.f of Object.values(require(process.argv[1])).filter(each => each.call)) {
  session.post("Runtime.evaluate", { expression: "f" }, (_, { result }) =>
    session.post("Runtime.getProperties", { objectId: result.objectId }, (_, reply) => {
      const { lineNumber, columnNumber } = reply.internalProperties[0].value.value;
      console.log(JSON.stringify([f.name, "", lineNumber + 1, columnNumber + 1]));
    }));
}
"""


@pytest.mark.live
@needs_esbuild
def test_every_kind_of_function_that_esbuild_minified_is_restored(tmp_path: Path) -> None:
    script = bundle(tmp_path, {"shop.ts": EVERY_KIND}, "--sourcemap", "--charset=utf8")
    output = subprocess.check_output(["node", "-e", PRINT_LOCATIONS, script], text=True)
    source_map = SourceMap(script.read_text(), Path(f"{script}.map").read_bytes(), str)

    functions = [ScriptFunction(*json.loads(line)) for line in output.splitlines()]

    assert {original.name: original.line for original in map(source_map.original, functions)} == {
        "declared": 2,
        "awaited": 3,
        "generated": 4,
        "arrow": 5,
        "asyncArrow": 6,
        "expression": 7,
        "Basket": 10,
        "total": 11,
        "": 15,
    }


@pytest.mark.parametrize("missing", ["names", "sourcesContent"])
def test_either_the_names_or_the_source_give_the_name(missing: str) -> None:
    assert parse(MAP | {missing: []}).original(MINIFIED) == ORIGINAL


def test_without_both_the_function_keeps_its_name_but_gets_its_line() -> None:
    source_map = parse(MAP | {"names": [], "sourcesContent": [None]})

    assert source_map.original(MINIFIED) == ORIGINAL._replace(name="w")


def test_a_function_whose_name_the_minifier_dropped_gets_it_back() -> None:
    source_map = parse(MAP | {"mappings": "CACA"}, "(function(){})()")

    assert source_map.original(ScriptFunction("", "", 1, 10)) == ORIGINAL


def test_a_name_that_is_no_identifier_is_not_used() -> None:
    assert parse(MAP | {"names": ["SELECT secret"]}).original(MINIFIED) == ORIGINAL


def test_the_source_root_precedes_each_source() -> None:
    source_map = parse(MAP | {"sourceRoot": "/srv", "sources": ["shop.ts"]})

    assert source_map.original(MINIFIED).file == "/srv/shop.ts"


def test_each_section_of_an_index_map_has_its_own_sources_and_names() -> None:
    other = MAP | {"sources": ["stock.ts"], "names": ["checkStock"]}
    sections = [
        {"offset": {"line": 0, "column": 0}, "map": other},
        {"offset": {"line": 1, "column": 2}, "map": MAP},
    ]
    source_map = parse({"version": 3, "sections": sections}, f"{SCRIPT}  {SCRIPT}")

    assert source_map.original(MINIFIED) == ScriptFunction("checkStock", "stock.ts", 2)
    assert source_map.original(MINIFIED._replace(line=2, column=13)) == ORIGINAL


def test_a_line_without_segments_is_left_alone() -> None:
    helper = MINIFIED._replace(line=2)

    assert parse(MAP, 2 * SCRIPT).original(helper) == helper


def test_a_script_that_was_rebuilt_after_it_was_loaded_is_left_alone() -> None:
    assert parse(MAP, "function other(){}").original(MINIFIED) == MINIFIED


def test_the_top_level_has_a_source_only_if_there_is_just_one() -> None:
    top_level = ScriptFunction("", "/dist/shop.js", 1, 1)

    assert parse(MAP).original(top_level) == ScriptFunction("", "../src/shop.ts", 1)
    assert parse(MAP | {"sources": ["a.ts", "b.ts"]}).original(top_level) == top_level


@pytest.mark.parametrize(
    "change",
    [
        {"version": 2},
        {"mappings": None},
        {"mappings": "AA"},
        {"mappings": "AAAg"},
        {"mappings": "A!AA"},
        {"mappings": "AA//////fA"},
        {"sources": "shop.ts"},
        {"sources": 40_000 * [""]},
        {"names": json.loads(20 * "[" + 20 * "]")},
    ],
)
def test_a_malformed_map_is_refused(change: dict[str, object]) -> None:
    with pytest.raises(SourceMapError):
        parse(MAP | change)


@pytest.mark.parametrize("limit", ["MAX_SEGMENTS", "MAX_CPU_SECONDS"])
def test_a_map_beyond_a_limit_is_refused(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_maps, limit, 0)

    with pytest.raises(SourceMapError, match="too large"):
        parse(MAP)


VALUES = st.recursive(
    st.none() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from([*MAP, "map", "line"]), inner),
    max_leaves=8,
)
SEGMENTS = st.from_regex(r"([gh/]{0,7}[ACDSf]|[AC][AD]([gh]?[ACDS]){2,3})[,;]", fullmatch=True)
DOCUMENTS = st.builds(
    lambda segments, change: json.dumps(MAP | {"mappings": "".join(segments)} | change).encode(),
    st.lists(SEGMENTS, max_size=6),
    st.dictionaries(st.sampled_from([*MAP, "sections", "sourceRoot"]), VALUES, max_size=1),
)


@given(
    DOCUMENTS | st.binary() | st.text('{}[]",:\\1 ').map(str.encode),
    st.just(SCRIPT) | st.text("(=w \n😀"),
    st.just(MINIFIED) | st.builds(ScriptFunction, column=st.integers(-1, 1 << 32)),
)
def test_any_input_is_refused_or_used(data: bytes, script: str, function: ScriptFunction) -> None:
    with suppress(SourceMapError):
        original = SourceMap(script, data, str).original(function)
        assert original == function or original.line >= 1
