"""Finding the installed programs that temporary servers run, and saying what to install if one is missing."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator

from coordlib.errors import CoordError

__all__ = ["ServerMissing", "find_programs", "require_program"]

_FOLDERS = ("/usr/sbin", "/usr/local/sbin")
"""Directories to search after the PATH, which does not usually include them for ordinary users."""


class ServerMissing(CoordError):
    """Raised when a server is not installed. The one-line message names the package to install."""

    code = "server-missing"


def find_programs(name: str) -> Iterator[str]:
    """Yield the path of every program called `name`, in order of preference."""
    for folder in (*os.get_exec_path(), *_FOLDERS):
        if path := shutil.which(name, path=folder):
            yield os.path.abspath(path)


def require_program(name: str, *, package: str) -> str:
    """Return the path of the program `name`, or raise `ServerMissing` with the advice to install `package`."""
    if path := next(find_programs(name), None):
        return path
    if sys.platform == "darwin":
        raise ServerMissing(f"{name} is not installed: brew install {package.removesuffix('-server')}")
    raise ServerMissing(f"{name} is not installed: apt-get install {package}")
