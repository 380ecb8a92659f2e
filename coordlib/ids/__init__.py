"""
Tools for minting, inspecting and formatting 64-bit ids, and for generating version 7 UUIDs.

Start with `layout.py`, which describes the bits of an id, and `minter.py`, which generates ids.

This package can be used without a cluster, through `standalone()`. A cluster adds the guarantee that ids never repeat
across processes: `cluster.ids()` uses the same `Minter`, but with time windows that the cluster grants exclusively.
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
from coordlib.ids.minter import IdBlock, Minter, MinterInfo, NeedsWait, NeedsWindow, local_clock_ns
from coordlib.ids.standalone import StandaloneIds, standalone
from coordlib.ids.text import from_base32, from_base62, from_hex, to_base32, to_base62, to_hex
from coordlib.ids.uuid7 import uuid7, uuid7_time

__all__ = [
    "COORDLIB_EPOCH_MS",
    "DEFAULT",
    "DISCORD",
    "INSTAGRAM",
    "JS53",
    "LAYOUTS",
    "SONYFLAKE",
    "TWITTER",
    "IdBlock",
    "IdInfo",
    "Layout",
    "Minter",
    "MinterInfo",
    "NeedsWait",
    "NeedsWindow",
    "StandaloneIds",
    "from_base32",
    "from_base62",
    "from_hex",
    "inspect",
    "local_clock_ns",
    "standalone",
    "to_base32",
    "to_base62",
    "to_hex",
    "uuid7",
    "uuid7_time",
]
