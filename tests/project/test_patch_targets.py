"""Keep the list of patches closed, by comparing the declarations in the source with `patch_targets.txt`."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from coordlib.patches import Patch, PrivateName
from tests.support.declarations import declarations

TARGETS = Path(__file__).with_name("patch_targets.txt")


def line_of(declared: Patch | PrivateName) -> str:
    when = declared.when.value if isinstance(declared, Patch) else "only read"
    return f"{declared.module}:{declared.target} ({when})"


def test_the_declared_patches_are_exactly_the_listed_ones() -> None:
    lines = TARGETS.read_text("utf-8").splitlines()
    listed = Counter(line for line in lines if line and not line.startswith("#"))
    declared = Counter(map(line_of, declarations()))
    assert list(declared - listed) == [], f"these are not in {TARGETS.name}, which is a closed list"
    assert list(listed - declared) == [], f"these are no longer declared, so remove them from {TARGETS.name}"
