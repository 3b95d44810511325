"""Functions have the names that their programmer would use."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.symbols.dwarf.names import without_signature, without_template_arguments
from tests.environment import needs_tool
from tests.symbols.dwarf.programs import PATIENCE_SECONDS, build, functions_of, reader_of


@pytest.mark.parametrize(
    ("demangled", "name"),
    [
        ("void Queue<Job>::push<int>(Job const&) const &", "Queue<Job>::push<int>"),
        ("(anonymous namespace)::load[abi:cxx11](int)", "(anonymous namespace)::load"),
        ("bool operator< <A, B>(A, B)", "operator< <A, B>"),
        ("Id::operator unsigned long() const", "Id::operator unsigned long"),
        ("Cart::total(int) const.cold", "Cart::total.cold"),
        ("operator new[](unsigned long)", "operator new[]"),
        ("decltype ((a)<(b)) less::operator()<A, B>(A, B) const", "less::operator()<A, B>"),
        ("enable_if<(1)<(2), int>::type f<1>()", "f<1>"),
        ("<shop::Cart as core::fmt::Debug>::fmt", "<shop::Cart as core::fmt::Debug>::fmt"),
    ],
)
def test_a_name_has_neither_return_type_nor_parameters(demangled: str, name: str) -> None:
    assert without_signature(demangled) == name


@pytest.mark.parametrize(
    ("name", "short"),
    [
        ("std::map<int, std::pair<A, B> >::find<C>", "std::map<…>::find<…>"),
        ("<Vec<T> as Extend<fn() -> T>>::extend::<I>", "<Vec<…> as Extend<…>>::extend<…>"),
    ],
)
def test_template_arguments_can_be_left_out(name: str, short: str) -> None:
    assert without_template_arguments(name) == short


@given(st.text("a:<>(){} ", min_size=1, max_size=40))
def test_no_name_becomes_empty(name: str) -> None:
    assert without_template_arguments(without_signature(name))


def names_in_own_source(program: Path) -> set[str]:
    functions = functions_of(program)
    is_rust = any("shop" in name for name in functions)
    spans = [span for name, span in functions.items() if not is_rust or "shop" in name]
    addresses = [address for span in spans for address in span[::2]]
    answers = reader_of(program).read_once(addresses, PATIENCE_SECONDS).values()
    return {call.symbol for calls in answers for call in calls if "/shop." in call.file}


@pytest.mark.live
@pytest.mark.parametrize(
    "compiler",
    [
        pytest.param(compiler, marks=needs_tool(compiler.split()[0]))
        for compiler in ("g++ -O0 -g", "g++ -O2 -g -flto", "g++ -O2 -gdwarf-4", "clang++ -O2 -g")
    ],
)
def test_each_lambda_is_named_by_where_it_is_defined(tmp_path: Path, compiler: str) -> None:
    assert names_in_own_source(build(tmp_path, compiler)) >= {
        "main::{lambda at line 35}",
        "main::{lambda at line 36}",
        "main::{lambda at line 37}",
        "main::{lambda 2 at line 37}",
        "main::{lambda at line 38}",
        "(anonymous namespace)::Stock::add",
    }


@pytest.mark.live
@needs_tool("rustc")
@pytest.mark.parametrize("options", ["", "-Csymbol-mangling-version=v0"])
def test_each_closure_is_named_by_where_it_is_defined(tmp_path: Path, options: str) -> None:
    assert names_in_own_source(build(tmp_path, f"rustc -O -g {options}")) >= {
        "shop::mix::{closure at line 5}",
        "shop::main::{closure at line 16}",
        "shop::main::{closure at line 17}",
    }
