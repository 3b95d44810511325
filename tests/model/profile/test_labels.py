"""Shortening of function names: the least informative parts are dropped first."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvtop.model.profile.labels import shorten, strip_arguments
from kvtop.util.sanitize import safe_text


@pytest.mark.parametrize(
    ("symbol", "bare"),
    [
        ("main", "main"),
        ("std::map<int, std::vector<X> >::find(int const&) const", "std::map::find"),
        ("(anonymous namespace)::run(int)", "run"),
        ("kv::Codec::encode[abi:cxx11](std::vector<int> const&)", "kv::Codec::encode"),
        ("void a::f<int&>(int&, b::c*) const", "a::f"),
        (
            "decltype(auto) std::__invoke<void (*)(int), int>(void (*&&)(int), int&&)",
            "std::__invoke",
        ),
        ("std::function<void (int)>::operator()(int) const", "std::function::operator()"),
        ("a::operator<", "a::operator<"),
        ("std::operator<< <std::char_traits<char> >(int)", "std::operator<<"),
        ("operator new(unsigned long)", "operator new"),
        ("a::b(int)::{lambda(int)#1}::operator()(int) const", "a::b::{lambda#1}::operator()"),
        ("main.(*Server).handle", "main.(*Server).handle"),
        ("<module>", "<module>"),
        ("run.<locals>.<lambda>", "run.<locals>.<lambda>"),
        ("core::ptr::drop_in_place<T>::h0123456789abcdef", "core::ptr::drop_in_place"),
        ("<alloc::vec::Vec<T> as Drop>::drop", "<alloc::vec::Vec as Drop>::drop"),
        ("try_to_wake_up.part.0.isra.3", "try_to_wake_up"),
        ("f(int) [clone .cold]", "f"),
        ("pthread_cond_signal@@GLIBC_2.3.2", "pthread_cond_signal"),
        ("runtime.goexit.abi0", "runtime.goexit.abi0"),
        ("broken(int", "broken(int"),
        ("a<b", "a<b"),
        ("(", "("),
    ],
)
def test_arguments_and_suffixes_are_stripped(symbol: str, bare: str) -> None:
    assert strip_arguments(symbol) == bare


@pytest.mark.parametrize(
    ("symbol", "widths"),
    [
        (
            "kv::store::Table<std::string>::insert(std::string const&)",
            {
                57: "kv::store::Table<std::string>::insert(std::string const&)",
                40: "kv::store::Table<std::string>::insert",
                30: "kv::store::Table::insert",
                20: "store::Table::insert",
                13: "Table::insert",
                8: "insert",
                5: "inse…",
                2: "i…",
                1: "",
            },
        ),
        ("[unknown 0x1f20]", {16: "[unknown 0x1f20]", 15: "0x1f20", 6: "0x1f20", 5: "0x1f…"}),
        (
            "go.etcd.io/etcd/raft/v3.(*raft).stepLeader",
            {
                41: "…/etcd/raft/v3.(*raft).stepLeader",
                28: "…/raft/v3.(*raft).stepLeader",
                24: "(*raft).stepLeader",
                10: "stepLeader",
            },
        ),
        ("go.etcd.io/etcd/mvcc.New", {22: "…/etcd/mvcc.New", 14: "mvcc.New"}),
        (
            "Raft.append.<locals>.<lambda>",
            {28: "Raft.append.<lambda>", 19: "append.<lambda>", 10: "append.<l…"},
        ),
        ("main.serve.func1", {14: "serve.func1", 8: "serve.f…"}),
        ("a::run::{{closure}}", {18: "run::{{closure}}"}),
        ("core::ptr::drop_in_place::h0123456789abcdef", {13: "drop_in_place"}),
        ("longname.12345", {8: "longnam…"}),
        ("do_syscall_64", {9: "do_sysca…", 5: "do_s…"}),
        # Common prefixes are dropped first. If there is room, both ends of the name are kept.
        ("find_and_load_unlocked", {16: "find_and…nlocked", 13: "find_and_loa…"}),
        ("_drain_ready", {12: "_drain_ready", 11: "drain_ready", 8: "drain_r…"}),
        ("__x64_sys_fdatasync", {18: "sys_fdatasync", 10: "sys_fdata…"}),
        ("__GI___writev", {8: "writev"}),
        ("__Pyx_PyObject_Call", {13: "PyObject_Call"}),
        ("____", {3: "__…"}),
        ("std::map<int>::operator[](int)", {11: "operator[]"}),
    ],
)
def test_parts_are_dropped_in_order_as_the_width_shrinks(
    symbol: str, widths: dict[int, str]
) -> None:
    assert {width: shorten(symbol, width) for width in widths} == widths


NAME_PARTS = st.sampled_from(
    ["a", "std", "::", ".", "<", ">", "(", ")", "operator", " ", "{", "-", "_1"]
)


@example("operator::", 2)
@given(st.text(max_size=60).map(safe_text) | st.lists(NAME_PARTS).map("".join), st.integers(0, 70))
def test_a_label_always_fits_its_width(symbol: str, width: int) -> None:
    label = shorten(symbol, width)
    assert len(label) <= width
    assert label.isprintable()
    if len(symbol) <= width:
        assert label == symbol
    elif width >= 2:
        assert label


@pytest.mark.parametrize(
    ("symbol", "short"),
    [("runtime.goexit.abi0", "goexit.abi0"), ("SocketProcessorBase.run", "SocketPr…ase.run")],
)
def test_a_name_that_says_nothing_by_itself_keeps_its_owner(symbol: str, short: str) -> None:
    assert shorten(symbol, 16) == short


@pytest.mark.parametrize(
    ("symbol", "short"),
    [
        ("org.acme.InvoiceTemplateRenderer.render", "InvoiceTempl….render"),
        ("MediaWiki\\Parser\\Parser::parse", "Parser\\Parser::parse"),
        ("Admin::RepositoriesController#show", "RepositoriesCo…#show"),
    ],
)
def test_a_shortened_method_keeps_its_class(symbol: str, short: str) -> None:
    assert shorten(symbol, 20) == short


def test_a_name_is_not_cut_at_the_backslash_of_an_escape() -> None:
    assert shorten(r"report\x07t", 7) == "report…"
