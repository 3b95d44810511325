"""Only the rules know each other by name. Other code asks a rule what is special about it."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvtop
from kvtop.diagnosis.rules import ALL_RULES

PACKAGE = Path(kvtop.__file__).parent
RULE_NAMES = {rule.__name__ for rule in ALL_RULES}
RULE_IDS = {rule.id for rule in ALL_RULES}
CREATORS_OF_EVIDENCE = {
    "diagnosis/command.py",
    "diagnosis/diagnoser.py",
    "diagnosis/profile_only.py",
    "diagnosis/summary.py",
}
"""They report what no `detect` finds, such as a crash or a summary."""


@pytest.fixture(scope="module")
def users() -> dict[str, ast.Module]:
    """Return the modules that use the diagnosis or are a part of it, except for the rules."""
    paths = (path for path in PACKAGE.rglob("*.py") if path.parent != PACKAGE / "diagnosis/rules")
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in paths}
    return {name: ast.parse(text) for name, text in sources.items() if "kvtop.diagnosis" in text}


def names_rule(tree: ast.AST) -> bool:
    return any(
        (isinstance(node, ast.Name) and node.id in RULE_NAMES)
        or (isinstance(node, ast.Attribute) and node.attr in RULE_NAMES)
        for node in ast.walk(tree)
    )


def compares_id(comparison: ast.Compare) -> bool:
    nodes = list(ast.walk(comparison))
    has_id = any(isinstance(node, ast.Constant) and node.value in RULE_IDS for node in nodes)
    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return has_id and bool(attributes & {"id", "rule_id"})


def checks_for_a_rule(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name("isinstance" | "issubclass")) if names_rule(node):
                yield ast.unparse(node)
            case ast.MatchClass() | ast.MatchValue() if names_rule(node):
                yield ast.unparse(node)
            case ast.Compare() if names_rule(node) or compares_id(node):
                yield ast.unparse(node)


def test_only_the_creators_of_evidence_name_a_rule(users: dict[str, ast.Module]) -> None:
    assert {name for name, tree in users.items() if names_rule(tree)} == CREATORS_OF_EVIDENCE


def test_no_code_checks_for_a_particular_rule(users: dict[str, ast.Module]) -> None:
    assert [check for tree in users.values() for check in checks_for_a_rule(tree)] == []


@pytest.mark.parametrize(
    "code",
    [
        "isinstance(evidence, FallbackRule | cpu.CpuHotspot)",
        "finding.rule_id == CpuHotspot.id",
        "finding.rule_id in ('cpu-hotspot',)",
        "match evidence:\n case CpuHotspot(): pass",
    ],
)
def test_each_way_to_check_for_a_rule_is_noticed(code: str) -> None:
    assert any(checks_for_a_rule(ast.parse(code)))
