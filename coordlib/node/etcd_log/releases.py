"""The releases of etcd with bugs that affect coordlib. Members and `coordlib doctor` warn about them."""

from __future__ import annotations

import re
from typing import Final

__all__ = ["release_warning"]

# The effect of each bug, worded to follow "etcd 3.5.1" in the warning.
_CRASH: Final = "can crash when a member closes"  # etcd-io/etcd#14110, whose fix was incomplete (#14891)
_FULL: Final = "refuses reads while it is full, so that locks are lost"  # etcd-io/etcd#13435

# The first affected release, the release with the fix, and the effect.
_BUGS: Final = (
    ((3, 0, 0), (3, 4, 20), _FULL),
    ((3, 5, 0), (3, 5, 7), _CRASH),
    ((3, 5, 0), (3, 5, 7), _FULL),
)


def release_warning(version: str) -> str:
    """Return a warning if this version of etcd has known bugs, or an empty string if it has none."""
    release = tuple(map(int, re.findall("[0-9]+", version)[:3]))
    effects = [effect for first, fixed, effect in _BUGS if first <= release < fixed]
    if not effects:
        return ""
    return f"etcd {version} {', and '.join(effects)}. Upgrade it to the latest release of 3.4 or a later series"
