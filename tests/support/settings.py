"""
The settings that tests use in place of production's.

A busy machine can pause a test for longer than the default timeout of a transaction. So the fixtures give every cluster
object a generous one, and only a test that is about timeouts sets its own.
"""

from __future__ import annotations

import os

TRANSACTION_TIMEOUT = 60
"""The default timeout of the tests' transactions, in seconds."""

VARIABLES = {"COORDLIB_TRANSACTION_TIMEOUT": str(TRANSACTION_TIMEOUT)}


def clean_environment() -> dict[str, str]:
    """Return the environment of this process, with `VARIABLES` in place of all of coordlib's own."""
    return {name: value for name, value in os.environ.items() if not name.startswith("COORDLIB_")} | VARIABLES
