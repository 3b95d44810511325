"""Writes the generated parts of documents: options, keys, diagnosis rules and the list of files.

``python scripts/reference_docs.py`` rewrites the pages; ``tests/docs`` fails where one is old.
A part stands between ``<!-- NAME -->`` and ``<!-- /NAME -->``.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from pathlib import Path

from kvtop.config.settings import GROUPS
from kvtop.diagnosis.explain import states_explained_by
from kvtop.diagnosis.impact import ImpactThresholds
from kvtop.diagnosis.rules import ALL_RULES
from kvtop.diagnosis.rules.base import BottleneckRule, Rule, thresholds_of
from kvtop.widgets.keys import KEYS, SECONDARY_KEYS

_ROOT = Path(__file__).parents[1]
PAGES = [_ROOT / "docs" / name for name in ("reference.md", "architecture.md", "rules.md")]
_PART = re.compile(r"(<!-- (\w+) -->\n).*?(<!-- /\2 -->)", re.DOTALL)


def keys() -> str:
    """The keys that work on every screen."""
    lines = ["| key | what it does |", "|---|---|"]
    lines += [
        f"| `{key.label}` | {key.text} |"
        for key in (*KEYS, *SECONDARY_KEYS)
        if key.key and key.text
    ]
    return "\n".join(lines)


def options() -> str:
    """Every option of ``kvtop``."""
    lines: list[str] = []
    for group, members in GROUPS.items():
        lines += [f"**{group}**", "", "| option | what it does |", "|---|---|"]
        for option in members:
            flags = ", ".join(
                f"`{flag} {option.metavar}`".replace(" `", "`") for flag in option.flags
            )
            lines.append(f"| {_cell(flags)} | {_cell(option.help)} |")
        lines.append("")
    return "\n".join(lines[:-1])


def files() -> str:
    """The modules of each folder."""
    lines = ["| folder | files |", "|---|---|"]
    for folder in sorted(path.parent for path in (_ROOT / "kvtop").rglob("__init__.py")):
        names = [path.stem for path in folder.glob("*.py")]
        names = [name for name in names if not name.startswith("_") and not name.endswith("_pb2")]
        lines.append(f"| `{folder.relative_to(_ROOT / 'kvtop')}/` | {', '.join(sorted(names))} |")
    return "\n".join(lines)


def rules() -> str:
    """Return every diagnosis rule with its thresholds, grouped by module."""
    by_module = defaultdict[str, list[type[Rule]]](list)
    for rule in ALL_RULES:
        by_module[rule.__module__].append(rule)
    lines: list[str] = []
    for module, members in sorted(by_module.items()):
        lines += [f"### {module.rpartition('.')[2]}.py", "", _first_line(sys.modules[module]), ""]
        for rule in members:
            lines += [_rule_description(rule), ""]
            if thresholds_of(rule):
                lines += [*_threshold_table(rule), ""]
    return "\n".join(lines[:-1])


def _rule_description(rule: type[Rule]) -> str:
    text = f"**`{rule.id}`**: {_first_line(rule)}"
    if issubclass(rule, BottleneckRule):
        text += f" Explains: {', '.join(states_explained_by(rule))}."
    return text


def _threshold_table(owner: type) -> list[str]:
    rows = [
        f"| `{item.name}` | {_cell(str(item))} | {item.reason} |" for item in thresholds_of(owner)
    ]
    return ["| threshold | value | reason |", "|---|---|---|", *rows]


def _first_line(documented: object) -> str:
    return (documented.__doc__ or "").partition("\n")[0]


def generated() -> dict[str, str]:
    """Part -> text."""
    return {
        "keys": keys(),
        "options": options(),
        "files": files(),
        "impact": "\n".join(_threshold_table(ImpactThresholds)),
        "rules": rules(),
    }


def rewritten(text: str) -> str:
    """The page with its parts made anew."""
    parts = generated()
    return _PART.sub(lambda m: f"{m[1]}\n{parts[m[2]]}\n\n{m[3]}", text)


def _cell(text: str) -> str:
    text = text.replace("%%", "%").replace("|", "\\|")
    return text if "`" in text else text.replace("<", "&lt;")


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(rewritten(page.read_text()))
