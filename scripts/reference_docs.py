"""Update the generated sections of the documentation: options, keys and rules.

Run ``make docs`` after changing any of them; ``tests/docs`` fails while a page is out of date.
A generated section lies between ``<!-- NAME -->`` and ``<!-- /NAME -->``.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from kvtop.config.settings import GROUPS
from kvtop.diagnosis.explain import states_explained_by
from kvtop.diagnosis.impact import ImpactThresholds
from kvtop.diagnosis.rules import ALL_RULES
from kvtop.diagnosis.rules.base import BottleneckRule, Rule
from kvtop.diagnosis.thresholds import Threshold
from kvtop.widgets.keys import KEYS, SECONDARY_KEYS

DOCS = Path(__file__).parents[1] / "docs"
PAGES = [DOCS / "reference.md", DOCS / "rules.md"]
_GENERATED_SECTION = re.compile(r"<!-- (?P<name>\w+) -->\n.*?<!-- /(?P=name) -->", re.DOTALL)


def keys_section() -> str:
    """Return a table of the keys that work on every screen."""
    listed_keys = [key for key in (*KEYS, *SECONDARY_KEYS) if key.key and key.text]
    return _table(("key", "what it does"), [(f"`{key.label}`", key.text) for key in listed_keys])


def options_section() -> str:
    """Return a table for each group of kvtop's options."""
    paragraphs = []
    for group, options in GROUPS.items():
        rows = []
        for option in options:
            usages = [f"{flag} {option.metavar}".rstrip() for flag in option.flags]
            flags = ", ".join(f"`{usage}`" for usage in usages)
            rows.append((_escape(flags), _escape(option.help)))
        paragraphs += [f"**{group}**", _table(("option", "what it does"), rows)]
    return "\n\n".join(paragraphs)


def impact_section() -> str:
    """Return a table of the thresholds that decide whether a bottleneck is a problem."""
    return _threshold_table(ImpactThresholds)


def rules_section() -> str:
    """Return every diagnosis rule with its thresholds, grouped by module."""
    rules_by_module = defaultdict[str, list[type[Rule]]](list)
    for rule in ALL_RULES:
        rules_by_module[rule.__module__].append(rule)
    paragraphs = []
    for module, rules in sorted(rules_by_module.items()):
        paragraphs += [f"### {module.rpartition('.')[2]}.py", _summary_line(sys.modules[module])]
        for rule in rules:
            paragraphs.append(_rule_description(rule))
            if _thresholds_of(rule):
                paragraphs.append(_threshold_table(rule))
    return "\n\n".join(paragraphs)


SECTIONS: dict[str, Callable[[], str]] = {
    "keys": keys_section,
    "options": options_section,
    "impact": impact_section,
    "rules": rules_section,
}


def regenerate(page_text: str) -> str:
    """Return the text of a page with its generated sections brought up to date."""

    def current_section(match: re.Match[str]) -> str:
        name = match["name"]
        return f"<!-- {name} -->\n\n{SECTIONS[name]()}\n\n<!-- /{name} -->"

    return _GENERATED_SECTION.sub(current_section, page_text)


def _rule_description(rule: type[Rule]) -> str:
    text = f"**`{rule.id}`**: {_summary_line(rule)}"
    if issubclass(rule, BottleneckRule):
        text += f" Explains: {', '.join(states_explained_by(rule))}."
    return text


def _thresholds_of(owner: type) -> list[Threshold]:
    """Return the thresholds that a class declares or inherits."""
    attributes: dict[str, object] = {}
    for base in reversed(owner.__mro__):
        attributes |= vars(base)
    return [value for value in attributes.values() if isinstance(value, Threshold)]


def _threshold_table(owner: type) -> str:
    rows = [
        (f"`{threshold.name}`", _escape(str(threshold)), threshold.reason)
        for threshold in _thresholds_of(owner)
    ]
    return _table(("threshold", "value", "reason"), rows)


def _summary_line(documented: object) -> str:
    """Return the first line of a docstring."""
    return (documented.__doc__ or "").partition("\n")[0]


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|")
    return "\n".join(lines)


def _escape(text: str) -> str:
    """Escape text for a Markdown table cell, and undo argparse's doubling of percent signs."""
    text = text.replace("%%", "%").replace("|", "\\|")
    has_code_span = "`" in text  # in which an HTML entity would be shown literally
    return text if has_code_span else text.replace("<", "&lt;")


def main() -> None:
    for page in PAGES:
        page.write_text(regenerate(page.read_text()))


if __name__ == "__main__":
    main()
