"""
The declarations of the patches for psycopg, which `psycopg_internals` applies.

A patch's declaration gives the library, the module, the attribute, the time at which it is applied, and the reason.
`When.BRANCH` means that it is applied to a single connection, for a transaction that uses it. `needs` lists further
private names that coordlib relies on. If an essential patch does not match the installed version, coordlib raises
`ConfigError`. See `coordlib.patches`.
"""

from __future__ import annotations

from typing import Final

from coordlib.patches import Library, Patch, When

PSYCOPG: Final = Library("psycopg", "3.2 to 3.3")

PSYCOPG_GUARD: Final = Patch(
    PSYCOPG,
    "psycopg",
    "Connection._tpc",
    When.BRANCH,
    "Refuses `commit()` and `rollback()`, as `tpc_begin()` does, but without its round trip.",
    needs=("_prepared", "_get_tx_start_command", "_num_transactions"),
)
PSYCOPG_STATEMENTS: Final = Patch(
    PSYCOPG,
    "psycopg._preparing",
    "PrepareManager.maybe_add_to_cache",
    When.BRANCH,
    "Notices the release of an advisory lock, whichever class of cursor is used.",
)
PSYCOPG_LOCK: Final = Patch(
    PSYCOPG,
    "psycopg",
    "AsyncConnection.lock",
    When.BRANCH,
    "Lets one of coordlib's own idle connections move to another event loop.",
    is_essential=False,
)
