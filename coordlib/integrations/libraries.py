"""The libraries that several features patch, with the versions that they were tested with."""

from typing import Final

from coordlib.patches import Library

__all__ = ["ANYIO", "STARLETTE"]

ANYIO: Final = Library("AnyIO", "4.16 to 4.17")
STARLETTE: Final = Library("Starlette", "1.11")
