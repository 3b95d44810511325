"""Validates kvtop's JSON output against the schemas that it ships."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

from jsonschema import Draft202012Validator

from kvtop.report.schemas import Schema


@cache
def strict_validator(schema: Schema) -> Draft202012Validator:
    """Return a validator that also rejects undocumented keys, which the published schema allows."""
    content = json.loads(schema_text(schema))
    for definition in (content, *content["$defs"].values()):
        definition["additionalProperties"] = False
    return Draft202012Validator(content)


def parse_valid(schema: Schema, text: str) -> dict[str, Any]:
    """Parse a document, and raise unless it is standard JSON that follows the schema."""
    document: dict[str, Any] = json.loads(text, parse_constant=_reject_constant)
    strict_validator(schema).validate(document)
    return document


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


def schema_text(schema: Schema) -> str:
    """Return the content of the schema's file."""
    directory = Path(__file__).parents[1] / "docs" / "schemas"
    return (directory / f"{schema.name}-{schema.version}.schema.json").read_text(encoding="utf-8")
