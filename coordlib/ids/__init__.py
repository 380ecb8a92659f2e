"""
The layouts of 64-bit ids, and functions that inspect and format them without a cluster.

Start with `layout.py`, which describes the bits of an id. `minter.py` generates the ids for `cluster.ids()`. They are
unique because the cluster grants each process a worker number, for a period in which no other process may use it.
"""

from __future__ import annotations

from coordlib.ids.inspecting import IdInfo, inspect
from coordlib.ids.layout import (
    COORDLIB_EPOCH_MS,
    DEFAULT,
    DISCORD,
    INSTAGRAM,
    JS53,
    LAYOUTS,
    SONYFLAKE,
    TWITTER,
    Layout,
)
from coordlib.ids.text import from_base32, from_base62, from_hex, to_base32, to_base62, to_hex

__all__ = [
    "COORDLIB_EPOCH_MS",
    "DEFAULT",
    "DISCORD",
    "INSTAGRAM",
    "JS53",
    "LAYOUTS",
    "SONYFLAKE",
    "TWITTER",
    "IdInfo",
    "Layout",
    "from_base32",
    "from_base62",
    "from_hex",
    "inspect",
    "to_base32",
    "to_base62",
    "to_hex",
]
