"""The users of this host."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import Final

try:
    import pwd
except ImportError:  # Windows
    pwd = None  # type: ignore[assignment]

HAS_USER_IDS: Final = hasattr(os, "geteuid")


def describe_user(uid: int) -> str:
    """Return the name of a user, or the id if the user has no name, as is common in containers."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


def user_name() -> str:
    """Return the name of the user who runs this process, for use in messages."""
    if sys.platform == "win32":
        return os.environ.get("USERNAME", "?")
    return os.environ.get("USER") or f"uid {os.getuid()}"
