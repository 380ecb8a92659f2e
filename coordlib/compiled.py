"""The core runs as Python, or compiled by mypyc from the same source. See docs/internals/speed.md."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING

__all__ = ["is_compiled", "mypyc_attr"]

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr
else:

    def mypyc_attr(**_):
        """A note for the compiler. Python needs nothing from it, so it is no dependency."""
        return lambda decorated: decorated


def is_compiled() -> bool:
    """Whether this installation has the compiled core."""
    return find_spec("coordlib__mypyc") is not None
