"""The import arrows, and the purity of the pure parts, read from the source."""

from __future__ import annotations

import ast
import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from coordlib.machine.machine import KINDS

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "coordlib"
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in PACKAGE.rglob("*.py")
}

# Each layer may import itself and the layers that its entry names.
BASE = {"cbor", "errors", "escaping", "quotas", "sharding", "system"}
BELOW_NODE = BASE | {"config", "machine", "operations", "storage", "wire"}
ARROWS: dict[str, set[str]] = {
    "errors": set(),
    "escaping": set(),
    "system": {"errors"},
    "cbor": {"errors"},
    "sharding": {"errors"},
    "quotas": {"errors"},
    "ids": {"errors", "system"},
    "raft": BASE,
    "machine": BASE,
    "eventual": BASE,
    "wire": BASE | {"raft", "machine", "eventual"},
    "config": {"errors", "sharding", "system", "wire"},
    "storage": BASE | {"raft", "wire"},
    "operations": BASE | {"wire"},
    "node": BELOW_NODE | {"raft", "eventual"},
    "txn": BELOW_NODE | {"node"},
    "databases": BASE | {"config", "operations", "txn"},
    "monitoring": BASE | {"config", "machine", "wire", "operations", "node", "txn"},
    "api": BELOW_NODE | {"eventual", "node", "ids", "txn", "databases", "monitoring"},
    "cli": BELOW_NODE | {"node", "ids", "txn", "databases", "monitoring", "api", "<top>"},
    "testing": BELOW_NODE | {"raft", "eventual", "node", "ids", "txn", "api", "<top>"},
    "contrib": BASE | {"config", "ids", "operations", "txn", "databases", "api", "types", "<top>"},
    "types": {"api"},
    "<top>": {"api", "errors", "ids"},
}

PURE_PACKAGES = "raft machine eventual wire node/gossip node/network node/raft_log"
PURE_MODULES = {
    "node": "effects membership ordered_log timers",
    "node/client": "kernel local_queries session",
    "node/member": "backup group kernel leadership local_queries log_clock owners profiles requests",
    "node/etcd_log": "events eventual jobs kernel keyring layout log peers records requests",
    "txn": "advisory branches calls commit exports gtid outcomes participants recovery service service_branches "
    "transaction",
}
PURE = [
    *(PACKAGE / folder for folder in PURE_PACKAGES.split()),
    *(PACKAGE / folder / f"{name}.py" for folder, names in PURE_MODULES.items() for name in names.split()),
]
IMPURE_MODULES = {
    *("time", "datetime", "random", "secrets", "uuid", "os", "socket", "select", "selectors", "threading", "asyncio"),
    *(
        "subprocess",
        "multiprocessing",
        "sqlite3",
        "zmq",
        "signal",
        "tempfile",
        "pathlib",
        "shutil",
        "queue",
        "concurrent",
    ),
}


@cache
def nodes(path: Path) -> list[ast.AST]:
    """Without names and operators: they are most of the nodes, and no test asks for them."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return [node for node in ast.walk(tree) if node._fields and type(node) is not ast.Name]


@pytest.fixture(scope="module", autouse=True)
def forget_nodes() -> Iterator[None]:
    """They would slow down the garbage collector for all later tests."""
    yield
    nodes.cache_clear()


def _layer(module: str) -> str:
    parts = module.split(".")
    return parts[1] if len(parts) > 1 else "<top>"


def _sources(folder: Path) -> list[Path]:
    assert folder.exists(), f"{folder} was moved: change its name here"
    return [folder] if folder.is_file() else sorted(folder.rglob("*.py"))


def _imports(path: Path) -> Iterator[str]:
    """The modules that a file imports; for `from package import module` of ours, the module."""
    for node in nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0 and node.module, f"{path}: relative import"
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in MODULES else node.module


def test_imports_follow_the_arrows() -> None:
    """No layer imports one to its right; siblings such as raft and machine do not know each other."""
    wrong = []
    for path in _sources(PACKAGE):
        relative = path.relative_to(ROOT).with_suffix("")
        layer = relative.parts[1] if len(relative.parts) > 1 else "<top>"
        if layer in ("__init__", "__main__"):
            layer = "<top>" if layer == "__init__" else "cli"
        allowed = ARROWS[layer] | {layer}
        for module in _imports(path):
            if module.split(".")[0] == "coordlib" and _layer(module) not in allowed:
                wrong.append(f"{relative}: imports {module}")
    assert wrong == []


def test_no_module_or_folder_imports_itself_in_a_circle() -> None:
    """
    The modules and subfolders of each folder can be read in an order.

    Type-only imports count: whoever reads one part of a circle has to read all of them.
    """
    graph: dict[str, set[str]] = {}
    for name, path in MODULES.items():
        for other in (MODULES.keys() & _imports(path)) - {name}:
            importer, imported = _siblings(path, MODULES[other])
            graph.setdefault(importer, set()).add(imported)
            graph.setdefault(imported, set())
    while leaves := {name for name, imported in graph.items() if not imported}:
        graph = {name: imported - leaves for name, imported in graph.items() if name not in leaves}
    assert graph == {}, "these import each other, or one that does"


def _siblings(one: Path, other: Path) -> tuple[str, str]:
    """In the innermost folder that has both files: the module or subfolder of each."""
    folder = next(parent for parent in one.parents if other.is_relative_to(parent))
    first, second = (folder.relative_to(ROOT) / path.relative_to(folder).parts[0] for path in (one, other))
    return str(first), str(second)


@pytest.mark.parametrize("folder", PURE, ids=lambda p: str(p.relative_to(PACKAGE)))
def test_the_pure_parts_touch_no_clock_randomness_io_or_threads(folder: Path) -> None:
    """They are given all of it, so that the simulator can run exactly them."""
    wrong = []
    for path in _sources(folder):
        wrong += [f"{path.relative_to(ROOT)}: {m}" for m in _imports(path) if m.split(".")[0] in IMPURE_MODULES]
        for node in nodes(path):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Name)
                and node.func.id in ("open", "print", "input")
            ):
                wrong.append(f"{path.relative_to(ROOT)}: {node.func.id}()")
    assert wrong == []


def test_transports_import_only_the_contract() -> None:
    """They are laid out as a third party's would be."""
    allowed = {"coordlib.wire.transport", "coordlib.errors", "coordlib.system.fork", "coordlib.system"}
    for path in _sources(ROOT / "transports"):
        found = {m for m in _imports(path) if m.split(".")[0] == "coordlib"}
        assert found <= allowed, path


def _find(is_found: Callable[[ast.AST], object], *exempt: str, word: str = "") -> list[str]:
    """The places of such nodes in the library and the transports. Skips these parts, and files without `word`."""
    return [
        f"{path.relative_to(ROOT)}:{getattr(node, 'lineno', 0)}"
        for path in [*_sources(PACKAGE), *_sources(ROOT / "transports")]
        if not any(path.is_relative_to(PACKAGE / part) for part in exempt)
        if word in path.read_text(encoding="utf-8")
        for node in nodes(path)
        if is_found(node)
    ]


def _dotted(node: ast.AST) -> str:
    """A name with its dots. Much faster than `ast.unparse`."""
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return getattr(node, "id", "")


def test_only_one_module_handles_forks() -> None:
    """No other has a hook of the interpreter, calls another object's hook, or keeps or compares its process id."""

    def handles_forks(node: ast.AST) -> bool:
        if isinstance(node, ast.Attribute):
            return node.attr in ("register_at_fork", "after_fork_in_child") and ast.unparse(node.value) != "super()"
        if isinstance(node, ast.Compare | ast.Assign | ast.AnnAssign):
            calls = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.Call)]
            return any(_dotted(call.func) == "os.getpid" for call in calls)
        return False

    assert _find(handles_forks, "system/fork.py") == []


def test_only_one_module_depends_on_the_system() -> None:
    """No other asks for the platform, looks whether a system call exists, or uses what only some systems have."""
    pattern = re.compile(
        r"(import|from) (fcntl|resource|platform|pwd|grp|termios|msvcrt)\b.*|from sys import .*platform.*"
        r"|sys\.platform|os\.(name|uname|fsync|fdatasync|posix_\w+|eventfd|getuid)|time\.(clock_gettime|CLOCK_)\w*"
        r"|select\.e?poll|(has|get)attr\((os|time|select|socket|signal|errno), .*"
    )
    allowed = "hasattr(os, 'register_at_fork')"  # `system` imports `fork`

    def depends(node: ast.AST) -> object:
        match node:
            case ast.Attribute():
                return pattern.fullmatch(_dotted(node))
            case ast.Constant(str(text)):
                return text.startswith("/proc/")
            case ast.Import() | ast.ImportFrom() | ast.Call(ast.Name("hasattr" | "getattr")):
                return pattern.fullmatch(ast.unparse(node)) and ast.unparse(node) != allowed
        return False

    only_for_linux = "testing/databases.py"
    replaces_the_clocks = "testing/simulation/standard.py"
    assert _find(depends, "system", replaces_the_clocks, only_for_linux) == []


def test_requests_about_outcomes_go_to_all_shards() -> None:
    """One shard alone may say "aborted" of a transaction that another one has committed. See `txn.outcomes`."""
    encodes = re.compile(r"Transactions\.(state|resolve|clock|forget|heuristic|listing)\.encode")

    def forgets_shards(node: ast.AST) -> bool:
        text = ast.unparse(node) if isinstance(node, ast.FunctionDef) else ""
        return len(encodes.findall(text)) > text.count("to=ALL_")

    shows_each_shard = "monitoring/overview.py"
    assert _find(forgets_shards, shows_each_shard, "testing", word="Transactions.") == []


def test_kinds_of_state_do_not_import_each_other() -> None:
    """Nobody but `machine.machine` imports them: what they know of each other comes from their `Context`."""
    kinds = {kind.__module__ for kind in KINDS}
    for path in _sources(PACKAGE / "machine"):
        if path.stem != "machine":
            assert not set(_imports(path)) & kinds, path


def test_no_two_public_classes_share_a_name() -> None:
    """A name in a traceback, a search or a docstring should lead to exactly one class."""
    places: dict[str, list[str]] = {}
    for path in [*_sources(PACKAGE), *_sources(ROOT / "transports")]:
        for node in nodes(path):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places.setdefault(node.name, []).append(str(path.relative_to(ROOT)))
    assert {name: paths for name, paths in places.items() if len(paths) > 1} == {}


def test_every_folder_fits_into_the_head() -> None:
    """At most 15 modules. Two folders are lists: of the kinds of state, and of the commands."""
    counts = Counter(path.parent for path in _sources(PACKAGE) if not path.stem.startswith("__"))
    large = {str(folder.relative_to(PACKAGE)) for folder, count in counts.items() if count > 15}
    assert large <= {"machine", "cli"}
