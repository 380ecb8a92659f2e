"""
Build and control the LD_PRELOAD library in shim.c. This requires a C compiler.

The library lets the rig shift a running process's wall clock, and make its fsync calls fail or run slowly. Each
application loads the library. So does the member that the application starts, because the environment is inherited.
"""

from __future__ import annotations

import mmap
import shutil
import struct
import subprocess
from pathlib import Path
from typing import Final

__all__ = ["Shim", "ShimError", "build"]

SOURCE: Final = Path(__file__).with_name("shim.c")
_FIELDS: Final = ("wall_shift_ns", "sync_delay_ns", "sync_errno", "wall_reads", "syncs_slowed", "syncs_failed")
_LAYOUT: Final = struct.Struct(f"={len(_FIELDS)}q")
_NUMBER: Final = struct.Struct("=q")


class ShimError(Exception):
    """The library could not be built."""


def build(directory: Path) -> Path:
    """
    Compile shim.c into `directory`, and return the path of the shared library.

    Raises:
        ShimError: There is no compiler, or it failed.
    """
    compiler = next((found for name in ("cc", "gcc", "clang") if (found := shutil.which(name))), None)
    if compiler is None:
        raise ShimError("there is no C compiler (cc)")
    path = directory / "shim.so"
    command = [compiler, "-O1", "-Wall", "-shared", "-fPIC", "-o", str(path), str(SOURCE), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ShimError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return path


class Shim:
    """Controls the LD_PRELOAD library on one host. The settings persist when the host's processes restart."""

    def __init__(self, library: Path, control: Path) -> None:
        self.library = library
        self.control = control
        control.write_bytes(bytes(_LAYOUT.size))
        with open(control, "r+b") as file:
            self._map = mmap.mmap(file.fileno(), _LAYOUT.size)

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that load the library into an application."""
        return {"LD_PRELOAD": str(self.library), "NEMESIS_SHIM": str(self.control)}

    def get(self, field: str) -> int:
        (value,) = _NUMBER.unpack_from(self._map, _FIELDS.index(field) * _NUMBER.size)
        return int(value)

    def set(self, field: str, value: int) -> None:
        _NUMBER.pack_into(self._map, _FIELDS.index(field) * _NUMBER.size, value)

    def close(self) -> None:
        self._map.close()
