"""A table over an enumeration that is looked up with [...] has an entry for every member."""

from __future__ import annotations

import ast
from enum import Enum
from importlib import import_module
from pathlib import Path

import kvtop

PARTIAL = {
    "_READERS",  # the other formats need options
    "GROUP_NAMES",  # of those that can be chosen
}
"""Tables whose users look up nothing else, without a check."""
PACKAGE = Path(kvtop.__file__).parent
SOURCES = {
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): ast.parse(path.read_text())
    for path in PACKAGE.rglob("*.py")
}


def looked_up(module: str) -> set[tuple[str, str]]:
    """The tables that this module looks any key up in, each with the module that it is in."""
    nodes = list(ast.walk(SOURCES[module]))
    imports = [one for one in nodes if isinstance(one, ast.ImportFrom)]
    origins = {name.name: one.module or "" for one in imports for name in one.names}
    lookups = (one for one in nodes if isinstance(one, ast.Subscript))
    tables = {ast.unparse(one.value) for one in lookups if not is_member(one.slice)}
    compared = (one for one in nodes if isinstance(one, ast.Compare))
    checked = {
        ast.unparse(one.comparators[0]) for one in compared if isinstance(one.ops[0], ast.In)
    }
    return {(origins.get(name, module), name) for name in tables - checked}


def is_member(key: ast.expr) -> bool:
    """``State.GIL``"""
    return isinstance(key, ast.Attribute) and key.attr.isupper()


def missing(module: str, table: ast.Dict) -> set[str]:
    """Members of the enumeration that its keys are of."""
    keys = [key for key in table.keys if isinstance(key, ast.Attribute)]
    if not keys or len(keys) < len(table.keys):
        return set()
    kind = getattr(import_module(module), ast.unparse(keys[0].value), None)
    if not isinstance(kind, type) or not issubclass(kind, Enum):
        return set()
    return set(kind.__members__) - {key.attr for key in keys}


def test_tables_over_an_enumeration_know_all_its_members() -> None:
    used = set[tuple[str, str]]().union(*map(looked_up, SOURCES))
    lacking = {}
    for module, tree in SOURCES.items():
        for node in ast.walk(tree):
            if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Dict):
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                name = ast.unparse(target)
                if (module, name) in used and name not in PARTIAL:
                    lacking[module, name] = missing(module, node.value)
    assert not {table: members for table, members in lacking.items() if members}
    assert lacking["kvtop.diagnosis.messages.requests", "RECOMMENDATIONS"] == set()
