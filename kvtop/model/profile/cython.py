"""Translates the C symbols of Cython functions back into their source names.

Cython compiles one function into several C functions. perf counts them separately, so each gets
its role as a suffix:

=====================================  ====================================  =====================
``__pyx_pw_6uvloop_4loop_4Loop_3run``  ``uvloop.loop.Loop.run``              parses the arguments
``__pyx_pf_6uvloop_4loop_4Loop_2run``  ``uvloop.loop.Loop.run [body]``       does the work
``__pyx_f_6uvloop_4loop_4Loop__run``   ``uvloop.loop.Loop._run [cdef]``      is called from C
``__pyx_gb_6uvloop_4loop_4Loop_5run``  ``uvloop.loop.Loop.run [generator]``  resumes a generator
=====================================  ====================================  =====================

A symbol lists the enclosing scopes (modules, classes, functions), each prefixed with its length.
Then come a serial number, which is unique within the scope, and the name. See ``scope_prefix`` and
``next_id`` in Cython's ``Compiler/Symtab.py``, and ``Compiler/Nodes.py``.
"""

from __future__ import annotations

import re

_PREFIX = "__pyx_"
_UNICODE_PREFIX = "__pyx_U"
_SYMBOL = re.compile(
    r"(?P<outer>\w*)__pyx_"
    r"(?P<role>pw|pf|f|gb|getprop|setprop|(?:tp|nb|sq|mp|am|bf)_[a-z_]+)_(?P<path>[1-9]\w*)"
)
_ROLE_LABELS = {
    "pw": "",
    "pf": "body",
    "f": "cdef",
    "gb": "generator",
    "getprop": "get",
    "setprop": "set",
}
_ROLES_WITH_SERIAL_NUMBER = "pw", "pf", "gb"
_FUSED_TYPE = re.compile(r"__pyx_fuse_(\d+(?:_\d+)*)")
_LAMBDA = re.compile(r"__pyx_lambda_funcdef_(lambda\d*)")
_COMPILER_SUFFIX = re.compile(r"(\.\w++){1,8}$")
_ENCODED_DOT = "_dot_"


def source_name(symbol: str) -> str:
    """Translate a Cython symbol to its source name, such as ``uvloop.loop.Loop.run [body]``.

    Other symbols are returned unchanged. A special method that is called from C is named after its
    type slot: ``pkg.Thing [tp_dealloc]``.
    """
    if not symbol.startswith(_PREFIX):
        return symbol
    base = _COMPILER_SUFFIX.sub("", symbol, count=1)
    match = _SYMBOL.fullmatch(_decode_punycode(base))
    if match is None:
        return symbol
    outer, role = match["outer"], match["role"]
    names = _split_path(match["path"], role)
    if not names:
        return symbol
    if role == "f" and (wrapper := re.match(r"__pyx_(p[wf])_", outer)):
        # The wrapper of a fused function's specialization contains the specialization's symbol:
        # `__pyx_pw_3pkg_3mod_33__pyx_fuse_1__pyx_f_3pkg_3mod_add`.
        role = wrapper[1]
    return ".".join(names) + _annotation(role, outer) + symbol.removeprefix(base)


def _annotation(role: str, outer: str) -> str:
    labels = [_ROLE_LABELS.get(role, role)]
    if "__pyx_specialmethod_" in outer:
        labels.append("special method")
    labels += [f"type {number}" for number in _FUSED_TYPE.findall(outer)]
    text = ", ".join(filter(None, labels))
    return f" [{text}]" if text else ""


def _decode_punycode(symbol: str) -> str:
    if not symbol.startswith(_UNICODE_PREFIX):
        return symbol
    head, _, tail = symbol.replace(_UNICODE_PREFIX, _PREFIX, 1).rpartition("_")
    try:
        return f"{head}-{tail}".encode().decode("punycode")
    except UnicodeError, ValueError, OverflowError:
        return symbol


def _split_path(path: str, role: str) -> list[str]:
    """Split a Cython symbol's path into scopes and a function name. Return [] if malformed.

    ``6uvloop_4loop_4Loop_45run`` starts with scopes of 6, 4 and 4 letters. No scope of 45 letters
    follows, so 45 is the serial number and ``run`` is the name.
    """
    scopes: list[str] = []
    rest = path
    while digits := re.match(r"[1-9]\d*", rest):
        after_digits = rest[digits.end() :]
        scope = _leading_scope(after_digits, int(digits[0]))
        after_scope = after_digits[len(scope) + 1 :]
        if not scope or not _is_plausible_scope(scope, after_scope, role):
            if role not in _ROLES_WITH_SERIAL_NUMBER:
                return []
            rest = after_digits  # The digits were the serial number.
            break
        scopes.append(scope.replace(_ENCODED_DOT, "."))
        rest = after_scope
    if not scopes or not rest.isidentifier():
        return []
    return [*scopes, _LAMBDA.sub(r"<\1>", rest)]


def _leading_scope(text: str, length: int) -> str:
    """Return the scope name of ``length`` characters at the start of ``text``.

    Return an empty string if no underscore follows the name. A dot counts as one character,
    although it is written as ``_dot_``.
    """
    for dots in range(text.count(_ENCODED_DOT) + 1):
        end = length + dots * (len(_ENCODED_DOT) - 1)
        scope = text[:end]
        if scope.count(_ENCODED_DOT) == dots and text[end : end + 1] == "_":
            return scope
    return ""


def _is_plausible_scope(scope: str, rest: str, role: str) -> bool:
    """Return whether the number before ``scope`` is a length rather than a serial number.

    The encoding is ambiguous: ``3get_buffer`` is either function number 3, ``get_buffer``, or
    ``buffer`` in the class ``get``. Here ``scope`` would be ``get``, and ``rest`` ``buffer``.
    """
    number_follows = rest[:1].isdigit() or rest.startswith("__pyx_lambda_")
    if role in ("pw", "gb"):
        return number_follows  # These roles always have a serial number after the last scope.
    if role != "pf" or number_follows:
        return True
    # The first body in a scope has no serial number, so only heuristics are left.
    looks_like_class = scope != scope.lower()
    private_name_follows = rest.startswith("_")  # `4pool__take` is probably `pool._take`.
    length_is_odd = len(scope) % 2 == 1  # The serial numbers of bodies are usually even.
    return looks_like_class or private_name_follows or length_is_odd
