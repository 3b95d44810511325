"""Validate documents against a schema with many definitions."""

import sys

import jsonschema


def main(documents):
    fields = {f"field{i}": {"type": "integer", "minimum": 0} for i in range(6)}
    kinds = {f"kind{i}": {"type": "object", "properties": fields} for i in range(60)}
    parts = {f"part{i}": {"$ref": f"#/definitions/kind{i}"} for i in range(20)}
    validator = jsonschema.Draft7Validator(
        {"definitions": kinds, "type": "object", "properties": parts}
    )
    for n in range(documents):
        validator.validate({part: dict.fromkeys(fields, n) for part in parts})


main(int(sys.argv[1]))
