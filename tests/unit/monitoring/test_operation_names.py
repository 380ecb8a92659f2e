"""Check that operations keep their names in metrics and traces, because dashboards rely on those names.

The names are derived from file and function names, so a refactoring could change them by accident.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, SimpleNamespace

import coordlib
from coordlib.monitoring.base import operation_name

NAMES = {
    "aggregates": "load save update",
    "barriers": "abort count_down is_broken remaining reset wait waiting",
    "batches": "commit",
    "consumers": "discard lag leave parked patient_round position replay",
    "counters": "add set value",
    "elections": "leader leads_here once_per proclaim resign",
    "following": "begin next",
    "groups": "join leave members remove",
    "hosting": "register",
    "ids": "await inspect mint mint_many",
    "leases": "acquire extend release remaining",
    "locks": "acquire break contenders info locked release",
    "maps": "clear delete get get_versioned history items keep_history keys pop popitem put put_ending"
    " setdefault ttl update",
    "members": "change list promote replace",
    "operating": "backup limit_history transfer",
    "sequential": "revision wait_for",
    "services": "call",
    "streams": "append delete keep_events newest next version",
    "subscriptions": "batch",
    "transactions": "commit ensure_gtid outcome roll_back vote",
    "watches": "call_back",
}


def _generators(code: CodeType) -> Iterator[CodeType]:
    if code.co_flags & inspect.CO_GENERATOR:
        yield code
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _generators(inner)


def test_a_moved_or_renamed_operation_keeps_its_name() -> None:
    """Dashboards rely on these names. To restore a name, edit `_NAMES` or `_PREFIXES` in `coordlib.monitoring.base`."""
    found = {
        operation_name(SimpleNamespace(gi_code=code))
        for path in Path(coordlib.__file__).with_name("api").rglob("*.py")
        for code in _generators(compile(path.read_text(), path, "exec"))
    }
    pinned = {f"{module}.{name}" for module, names in NAMES.items() for name in names.split()}
    assert set() == pinned - found
