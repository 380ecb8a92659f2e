"""The wheel has what applications need, their tests included, and not the tests of coordlib itself."""

from __future__ import annotations

import ast
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
BUILD = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]


def _module_of(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


MODULES = {_module_of(path): path for path in sorted((ROOT / "coordlib").rglob("*.py"))}
WHEEL = {
    module: path
    for module, path in MODULES.items()
    if not any(path.is_relative_to(ROOT / excluded) for excluded in BUILD["exclude"])
}


def _imports(path: Path) -> set[str]:
    """The modules of coordlib that a file imports anywhere, also only for types."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return found & MODULES.keys()


def test_every_exclusion_names_something() -> None:
    """A module that was moved would silently be in the wheel again."""
    assert [name for name in BUILD["exclude"] if not (ROOT / name).exists()] == []


def test_no_module_in_the_wheel_imports_one_that_is_not() -> None:
    missing = {module: _imports(path) - WHEEL.keys() for module, path in WHEEL.items()}
    assert {module: names for module, names in missing.items() if names} == {}


def test_the_wheel_has_what_applications_test_with() -> None:
    """And nothing more of `coordlib.testing`. A new module there belongs in this list or in the exclusions."""
    expected = """
        aggregates plugin databases etcd disk history
        checkers checkers.explanation checkers.linearizability checkers.models checkers.reduction checkers.search
        suites suites.storage suites.transport
        simulation simulation.application simulation.choices simulation.contents simulation.decisions
        simulation.etcd simulation.fault_kinds simulation.faults simulation.invariants simulation.loop simulation.marks
        simulation.model simulation.network simulation.plain simulation.processes simulation.standard
        simulation.surroundings simulation.threads simulation.world simulation.configurations simulation.lock_model
    """
    testing = [module for module in WHEEL if module.startswith("coordlib.testing.")]
    assert sorted(f"coordlib.testing.{name}" for name in expected.split()) == sorted(testing)
