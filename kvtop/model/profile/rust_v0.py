"""Demangles Rust's v0 symbols (RFC 2603).

Each part of a symbol starts with a tag letter::

    _R Nv Nt Cs1_5crate 6module 8function    means    crate::module::function

``N`` is a nested path: a namespace (``v`` for values, ``t`` for types and modules), the parent
path, and a length-prefixed name. ``C`` is a crate, and ``s1_`` a disambiguator, which is not shown.
Symbols are untrusted, so the nesting depth and the amount of work are limited.
"""

from __future__ import annotations

import re
from collections.abc import Callable

_BASIC_TYPES = {
    "a": "i8",
    "b": "bool",
    "c": "char",
    "d": "f64",
    "e": "str",
    "f": "f32",
    "h": "u8",
    "i": "isize",
    "j": "usize",
    "l": "i32",
    "m": "u32",
    "n": "i128",
    "o": "u128",
    "p": "_",
    "s": "i16",
    "t": "u16",
    "u": "()",
    "v": "...",
    "x": "i64",
    "y": "u64",
    "z": "!",
}
_REFERENCE_PREFIXES = {"R": "&", "Q": "&mut "}
_POINTER_PREFIXES = {"P": "*const ", "O": "*mut "}
_SPECIAL_NAMESPACES = {"C": "closure", "S": "shim"}
_SIGNED_TAGS = "ailnsx"
_UNSIGNED_TAGS = "hjmoty"
_BASE62_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
_DECIMAL = re.compile(r"0|[1-9]\d*")
_MAX_DEPTH = 64
_MAX_PARTS = 8192
"""Back-references let a short symbol expand exponentially."""


class _ParseError(Exception):
    """The symbol does not follow the grammar, or exceeds the limits."""


def demangle_v0(symbol: str) -> str | None:
    """Return the path that a v0 symbol encodes, or None if it is not a valid v0 symbol."""
    if not symbol.startswith("_R") or not symbol.isascii():
        return None
    encoded_path, _, _llvm_suffix = symbol.removeprefix("_R").partition(".")
    try:
        return _Parser(encoded_path).path(in_expression=True)
    except (_ParseError, ValueError, OverflowError, RecursionError):
        return None


class _Parser:
    """A recursive-descent parser. Each method consumes one production and returns Rust syntax."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0
        self._depth = 0
        self._parts_parsed = 0

    # Tokens

    def _next(self) -> str:
        if self._position >= len(self._text):
            raise _ParseError
        self._position += 1
        return self._text[self._position - 1]

    def _accept(self, tag: str) -> bool:
        """Consume ``tag`` if it comes next, and return whether it did."""
        if self._text.startswith(tag, self._position):
            self._position += len(tag)
            return True
        return False

    def _base62(self) -> int:
        """Parse a number that ends in an underscore: ``_`` is 0, ``0_`` is 1."""
        if self._accept("_"):
            return 0
        value = 0
        while (digit := self._next()) != "_":
            value = value * len(_BASE62_DIGITS) + _BASE62_DIGITS.index(digit)
        return value + 1

    def _optional_number(self, tag: str) -> int:
        """Parse a tagged number, which counts from 1. Return 0 if the tag is absent."""
        return self._base62() + 1 if self._accept(tag) else 0

    def _identifier(self) -> tuple[str, int]:
        """Parse a name and its disambiguator, which is 1 for ``s_3foo`` and 0 for ``3foo``."""
        disambiguator = self._optional_number("s")
        is_punycode = self._accept("u")
        length = _DECIMAL.match(self._text, self._position)
        if length is None:
            raise _ParseError
        self._position = length.end()
        self._accept("_")
        name = "".join(self._next() for _ in range(int(length[0])))
        if is_punycode:
            head, _, tail = name.rpartition("_")
            name = f"{head}-{tail}" if head else tail
            name = name.encode().decode("punycode")
        return name, disambiguator

    # Productions

    def _enter(self) -> None:
        self._depth += 1
        self._parts_parsed += 1
        if self._depth > _MAX_DEPTH or self._parts_parsed > _MAX_PARTS:
            raise _ParseError

    def _backreference(self, start: int, parse: Callable[[], str]) -> str:
        """Parse an earlier production again. ``start`` is the position of the reference itself."""
        target = self._base62()
        if target >= start:
            raise _ParseError
        resume_at, self._position = self._position, target
        text = parse()
        self._position = resume_at
        return text

    def _list(self, parse: Callable[[], str]) -> list[str]:
        items: list[str] = []
        while not self._accept("E"):
            items.append(parse())
        return items

    def path(self, in_expression: bool = False) -> str:
        """Parse a path. In an expression, generic arguments are written as ``::<T>``."""
        self._enter()
        start = self._position
        match self._next():
            case "C":  # crate root
                text, _ = self._identifier()
            case "M":  # inherent impl
                self._skip_impl_path()
                text = f"<{self._type()}>"
            case "X":  # trait impl
                self._skip_impl_path()
                text = self._qualified_type()
            case "Y":  # trait definition
                text = self._qualified_type()
            case "N":
                text = self._nested_path(in_expression)
            case "I":  # generic arguments
                base = self.path(in_expression)
                arguments = ", ".join(self._list(self._generic_argument))
                text = f"{base}::<{arguments}>" if in_expression else f"{base}<{arguments}>"
            case "B":
                text = self._backreference(start, lambda: self.path(in_expression))
            case _:
                raise _ParseError
        self._depth -= 1
        return text

    def _skip_impl_path(self) -> None:
        self._optional_number("s")
        self.path()

    def _qualified_type(self) -> str:
        return f"<{self._type()} as {self.path()}>"

    def _nested_path(self, in_expression: bool) -> str:
        namespace = self._next()
        parent = self.path(in_expression)
        name, disambiguator = self._identifier()
        if namespace.isupper():
            kind = _SPECIAL_NAMESPACES.get(namespace, namespace)
            label = f"{kind}:{name}" if name else kind
            return f"{parent}::{{{label}#{disambiguator}}}"
        return f"{parent}::{name}" if name else parent

    def _generic_argument(self) -> str:
        if self._accept("L"):
            self._base62()  # Lifetimes do not help to identify a function.
            return "'_"
        return self._constant() if self._accept("K") else self._type()

    def _type(self) -> str:
        self._enter()
        start = self._position
        tag = self._next()
        if tag in _BASIC_TYPES:
            text = _BASIC_TYPES[tag]
        elif tag in _REFERENCE_PREFIXES:
            self._optional_number("L")  # lifetime
            text = _REFERENCE_PREFIXES[tag] + self._type()
        elif tag in _POINTER_PREFIXES:
            text = _POINTER_PREFIXES[tag] + self._type()
        elif tag == "A":
            text = f"[{self._type()}; {self._constant()}]"
        elif tag == "S":
            text = f"[{self._type()}]"
        elif tag == "T":
            text = self._tuple()
        elif tag == "F":
            text = self._function_pointer()
        elif tag == "D":
            text = self._trait_object()
        elif tag == "B":
            text = self._backreference(start, self._type)
        else:
            self._position = start
            text = self.path()
        self._depth -= 1
        return text

    def _tuple(self) -> str:
        members = self._list(self._type)
        return f"({members[0]},)" if len(members) == 1 else f"({', '.join(members)})"

    def _function_pointer(self) -> str:
        self._optional_number("G")  # bound lifetimes
        text = "unsafe " if self._accept("U") else ""
        if self._accept("K"):
            abi = "C" if self._accept("C") else self._identifier()[0].replace("_", "-")
            text += f'extern "{abi}" '
        text += f"fn({', '.join(self._list(self._type))})"
        if not self._accept("u"):
            text += f" -> {self._type()}"
        return text

    def _trait_object(self) -> str:
        self._optional_number("G")  # bound lifetimes
        traits = " + ".join(self._list(self._trait))
        if not self._optional_number("L"):
            raise _ParseError
        return f"dyn {traits}"

    def _trait(self) -> str:
        path = self.path()
        bindings = []
        while self._accept("p"):
            name, _ = self._identifier()
            bindings.append(f"{name} = {self._type()}")
        if not bindings:
            return path
        if path.endswith(">"):
            return f"{path[:-1]}, {', '.join(bindings)}>"
        return f"{path}<{', '.join(bindings)}>"

    def _constant(self) -> str:
        start = self._position
        tag = self._next()
        if tag == "B":
            return self._backreference(start, self._constant)
        if tag == "p":
            return "_"
        is_negative = tag in _SIGNED_TAGS and self._accept("n")
        end = self._text.index("_", self._position)
        value = int(self._text[self._position : end] or "0", 16)
        self._position = end + 1
        if tag == "b":
            return "true" if value else "false"
        if tag == "c":
            return repr(chr(value))
        if tag not in _SIGNED_TAGS + _UNSIGNED_TAGS:
            raise _ParseError
        return f"-{value}" if is_negative else str(value)
