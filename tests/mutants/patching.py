"""
Plant a bug in code that has already been imported.

`apply` edits a function's source in memory and compiles the result. It then replaces the `__code__` of the existing
function object, so that every reference to the function runs the buggy code. No module is executed again, and no file
is changed.
"""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Iterator
from functools import cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

from coordlib import errors
from tests.mutants.mutant import Edit, Mutant

__all__ = ["Hits", "PatchError", "apply", "prepare", "switch_off_invariants"]

HIT = "_mutant_hit"
"""The name of the function that edited code calls when the bug takes effect. See `Hits.hit`."""


class PatchError(Exception):
    """A bug's edits cannot be applied, usually because the library has changed and the edits need updating."""


class Hits:
    """A counter of how often the edited code has run."""

    def __init__(self) -> None:
        self.count = 0

    def hit(self, value: Any = True) -> Any:
        self.count += 1
        return value


@cache
def _source(module: ModuleType) -> str:
    return inspect.getsource(module)


@cache
def _parse(source: str) -> ast.Module:
    return ast.parse(source)


def _span(source: str, qualified_name: str) -> tuple[int, int]:
    """Return the character offsets at which the function `qualified_name` starts and ends in `source`."""
    body = _parse(source).body
    node: ast.stmt | None = None
    for part in qualified_name.split("."):
        found = [
            item
            for item in body
            if isinstance(item, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and item.name == part
        ]
        if not found:
            raise PatchError(f"there is no {qualified_name}")
        node = found[-1]
        body = found[-1].body
    assert node is not None and node.end_lineno is not None
    lines = source.splitlines(keepends=True)
    begin = sum(map(len, lines[: node.lineno - 1]))
    return begin, begin + sum(map(len, lines[node.lineno - 1 : node.end_lineno]))


def _codes(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _codes(constant)


def _function(module: ModuleType, qualified_name: str) -> FunctionType:
    found: Any = module
    for part in qualified_name.split("."):
        found = inspect.getattr_static(found, part)
    if isinstance(found, property):
        found = found.fget
    elif isinstance(found, staticmethod | classmethod):
        found = found.__func__
    found = inspect.unwrap(found)
    if not isinstance(found, FunctionType):
        raise PatchError(f"{qualified_name} is not a function")
    return found


def _compile(edits: list[Edit], module: ModuleType, qualified_name: str) -> CodeType:
    source = _source(module)
    begin, end = _span(source, qualified_name)
    text = source[begin:end]
    for edit in edits:
        count = text.count(edit.old)
        if count != 1:
            raise PatchError(f"{edit.target}: text occurs {count} times, not once: {edit.old!r}")
        text = text.replace(edit.old, edit.new)
    compiled = compile(source[:begin] + text + source[end:], module.__file__ or "", "exec", dont_inherit=True)
    code = [code for code in _codes(compiled) if code.co_qualname == qualified_name]
    if len(code) != 1:
        raise PatchError(f"{qualified_name} is compiled {len(code)} times")
    return code[0]


def prepare(mutant: Mutant) -> list[tuple[FunctionType, CodeType]]:
    """
    Compile the mutant's source edits without installing them, and return (function, new code object) pairs.

    Raises:
        PatchError: An edit cannot be applied to the current source, or no edit adds a call to `_mutant_hit()`.
    """
    if not any(HIT in edit.new for edit in mutant.edits):
        raise PatchError(f"{mutant.name}: no edit calls {HIT}()")
    changes = []
    for target in dict.fromkeys(edit.target for edit in mutant.edits):
        module_name, qualified_name = target.split(":")
        module = importlib.import_module(module_name)
        function = _function(module, qualified_name)
        code = _compile([edit for edit in mutant.edits if edit.target == target], module, qualified_name)
        if code.co_freevars != function.__code__.co_freevars:
            raise PatchError(f"{target}: closes over {code.co_freevars}, not {function.__code__.co_freevars}")
        changes.append((function, code))
    return changes


def apply(mutant: Mutant) -> Hits:
    """Apply a bug for the rest of this process's life, and return its hit counter."""
    hits = Hits()
    for function, code in prepare(mutant):
        function.__globals__[HIT] = hits.hit
        function.__code__ = code
    return hits


def switch_off_invariants() -> None:
    """Make `invariant()` accept every condition, in all modules that imported it."""

    def accept(condition: object, message: str, *args: object) -> None:
        pass

    errors.invariant.__code__ = accept.__code__
