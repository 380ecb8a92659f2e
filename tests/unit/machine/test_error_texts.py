"""
Pin the texts of the state machine's errors, which are replicated state.

The texts are collected from the source, because no list of failing commands could show that it is complete. Every
string counts unless it is exempted here, so a few that only queries use are pinned as well.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

from coordlib import cbor, errors, machine, quotas
from coordlib.errors import CoordError, FatalError
from coordlib.machine.commands import encode_error, pack_entry
from coordlib.machine.limits import Limits
from coordlib.machine.machine import Machine
from coordlib.machine.sessions import Sessions

PINNED = Path(__file__).parent / "fixtures" / "error-texts.txt"

WHY_FROZEN = f"""
The errors of the state machine are frozen: their texts, their codes and the names of their details. A session stores
its replies, so they are part of the replicated state and of snapshots, and their length decides when a session is
refused as overloaded (`Sessions.begin`). Members of two releases that word an error differently can therefore diverge,
and so can a member that replays its log after an upgrade.

- If you have changed a text, restore it, even if it is wrong. Improve the message in the client instead.
- A new command replies with a code and details, and the client writes the sentence. Add only that code and the names of
  the details to {PINNED.name}.
- If you have only moved a text or renamed a variable in it, update its line, and make sure that the reply is the same.
- If a string can never be part of a command's reply, exempt it in {Path(__file__).name}.
"""

MODULES = [
    *(import_module(each.name) for each in pkgutil.walk_packages(machine.__path__, "coordlib.machine.")),
    cbor,
    quotas,
]

# The strings in these modules, definitions and calls are never part of a command's reply.
EXEMPT_MODULES = {"coordlib.machine.features", "coordlib.machine.request_limits", "coordlib.machine.snapshots"}
EXEMPT_DEFINITIONS = {"__all__", "__slots__", "FIELDS", "OPTIONAL_FIELDS", "TABLES", "DISK_REMEDY", "_RENAMED_COMMANDS"}
EXEMPT_FUNCTIONS = {
    "_load_kind_block",
    "_load_table_block",
    "begin_restore",
    "counters",
    "decode_reply",
    "load",
    "quotas",
    "usage",
    "warnings_of",
}
EXEMPT_CALLS = {"invariant", "struct.Struct", "ParamSpec", "TypeVar", "TypeError"}


def error_class(node: ast.AST, module: ModuleType) -> type[CoordError] | None:
    """Return the class of the error that `node` creates, or None if it creates none."""
    found = getattr(module, ast.unparse(node.func), None) if isinstance(node, ast.Call) else None
    return found if isinstance(found, type) and issubclass(found, CoordError) else None


def is_exempt(node: ast.AST, module: ModuleType) -> bool:
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return True
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name in EXEMPT_DEFINITIONS
        case ast.FunctionDef(name=name):
            return name in EXEMPT_FUNCTIONS
        case ast.Call(func=function):
            is_fatal = issubclass(error_class(node, module) or CoordError, FatalError)  # the node stops instead
            return is_fatal or ast.unparse(function) in EXEMPT_CALLS
    return False


def template(node: ast.AST, module: ModuleType) -> str:
    """Return a string as it is written in the source, with the values of the constants that it names."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(template(part, module) for part in parts)
        case ast.FormattedValue(value=value, conversion=conversion, format_spec=spec):
            field = ast.unparse(value)
            if field.isupper():
                field = repr(getattr(module, field))
            suffix = ("" if conversion < 0 else f"!{chr(conversion)}") + (f":{template(spec, module)}" if spec else "")
            return f"{{{field}{suffix}}}"
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return template(left, module) + template(right, module)
    return "{...}"  # any strings inside it are pinned separately


def texts(node: ast.AST, module: ModuleType) -> Iterator[str]:
    """Yield each error under `node` with its code and the names of its details, and each other string."""
    if is_exempt(node, module):
        return
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Call) and (kind := error_class(node, module)):
        message = node.args[0]
        details = "".join(f", {keyword.arg or '**'}" for keyword in node.keywords)
        yield f'{kind.code}("{template(message, module)}"{details})'
        if isinstance(message, ast.Constant | ast.JoinedStr):
            children.remove(message)
    elif isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        if text := template(node, module):
            yield f'"{text}"'
        return
    for child in children:
        yield from texts(child, module)


def tree_of(module: ModuleType) -> ast.Module:
    return ast.parse(inspect.getsource(module))


def current_texts() -> set[str]:
    return {
        f"{module.__name__.removeprefix('coordlib.')}: {text}"
        for module in MODULES
        if module.__name__ not in EXEMPT_MODULES
        for text in texts(tree_of(module), module)
    }


def test_the_texts_of_replicated_errors_are_exactly_those_that_are_pinned() -> None:
    pinned = {line for line in PINNED.read_text("utf-8").splitlines() if line and not line.startswith("#")}
    current = current_texts()
    differences = [f"changed or removed: {line}" for line in sorted(pinned - current)]
    differences += [f"not pinned: {line}" for line in sorted(current - pinned)]
    assert not differences, "\n".join([*differences, WHY_FROZEN])


def test_the_machine_imports_no_module_whose_texts_are_not_pinned() -> None:
    covered = {module.__name__ for module in [*MODULES, errors]}
    for module in MODULES:
        imported = set()
        for node in ast.walk(tree_of(module)):
            if isinstance(node, ast.Import):
                imported |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module == "coordlib":
                imported |= {f"coordlib.{alias.name}" for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                imported.add(str(node.module))
        others = {name for name in imported - covered if name.startswith("coordlib")}
        assert not others, f"{module.__name__} imports {others}: add them to MODULES.\n{WHY_FROZEN}"


def test_the_error_classes_add_no_text_or_details_of_their_own() -> None:
    used = {kind for module in MODULES for node in ast.walk(tree_of(module)) if (kind := error_class(node, module))}
    assert errors.UsageError in used
    for kind in used:
        assert kind.__init__ is CoordError.__init__, f"{kind.__name__} could have a default text.\n{WHY_FROZEN}"
        assert encode_error(kind("text", detail=1)) == cbor.encode([kind.code, "text", {"detail": 1}]), WHY_FROZEN


def test_the_machine_replies_with_the_pinned_text_and_adds_nothing() -> None:
    state = Machine(Limits(sessions_max=1))
    state.apply(1, pack_entry(0, 0, 0, 0, Sessions.open.encode(b"a" * 16, 10_000, "first")))
    applied = state.apply(2, pack_entry(0, 0, 0, 0, Sessions.open.encode(b"b" * 16, 10_000, "second")))
    text = (
        "sessions_max is 1, this needs 2; deletes and releases still work. "
        "To continue, close cluster objects that are no longer needed"
    )
    details = {"limit": "sessions_max", "maximum": 1, "wanted": 2}
    assert applied.reply == cbor.encode(["quota", text, details]), WHY_FROZEN
