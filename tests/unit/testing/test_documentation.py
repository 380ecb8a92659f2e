"""The names in docs/testing-your-application.md."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

from coordlib.testing import Simulation

ROOT = Path(__file__).resolve().parents[3]
TEXT = (ROOT / "docs" / "testing-your-application.md").read_text(encoding="utf-8")


def test_all_names_in_the_document_exist() -> None:
    """Methods and attributes of `sim`, and arguments of `Simulation`."""
    made = Simulation()
    for name in set(re.findall(r"\bsim\.([a-z_]+)", TEXT)):
        assert hasattr(made, name), name
    arguments = inspect.signature(Simulation).parameters
    for name in ("seed", "members", "faults", "fault_seconds", "session_ttl", "stall_seconds"):
        assert name in arguments and name in TEXT, name
