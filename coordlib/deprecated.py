"""
The deprecated names and commands, and their warnings. All of them were deprecated in 0.3, and may be removed in 0.4.

To remove them, delete this module and each use of it. See docs/reference/stability.md for the policy.
`quotas.REMEDIES` still names two old commands, because its texts are replicated and must be the same on all members.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

F = TypeVar("F")

_ACTIONS: Final = {"ls": "list", "rm": "delete"}


class MintAlias(Generic[F]):
    """
    The attribute `next` of an id generator.

    It returns `mint` itself, because Django could not write a wrapper to a migration as the default of a field.
    """

    def __get__(self, ids: object, owner: type) -> F:
        if ids is not None:
            warnings.warn(f"{owner.__name__}.next is deprecated: use mint", DeprecationWarning, stacklevel=2)
        source: Any = owner if ids is None else ids
        mint: F = source.mint
        return mint


def respell_command(argv: list[str], warn: Callable[[str], None]) -> list[str]:
    """Return the current spelling of a command line, and call `warn` with a message if that differs."""
    match argv:
        case ["map" | "stream" as group, action, *rest]:
            old, new = [group, action], [f"{group}s", _ACTIONS.get(action, action)]
        case ["map" | "stream" as group, *rest]:
            old, new = [group], [f"{group}s"]
        case ["locks", *rest] if not rest or (rest[0].startswith("-") and rest[0] not in ("-h", "--help")):
            old, new = ["locks"], ["locks", "list"]
        case _:
            return argv
    warn(f"warning: `coordlib {' '.join(old)}` is deprecated: use `coordlib {' '.join(new)}`")
    return new + rest
