"""Helpers for the commands that read or write files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from coordlib.errors import UsageError

__all__ = ["STDERR", "STDIN", "STDOUT", "names_descriptor", "reporting_file_errors"]

STDIN = 0
STDOUT = 1
STDERR = 2


def names_descriptor(path: str, descriptor: int) -> bool:
    """Return True if `path` is "-" or refers to the same file as `descriptor`, like "/dev/stdout" and `STDOUT`."""
    with suppress(OSError):
        return path == "-" or os.path.samestat(os.stat(path), os.fstat(descriptor))
    return False


@contextmanager
def reporting_file_errors() -> Iterator[None]:
    """Convert an `OSError` to a `UsageError`, which is printed without a traceback."""
    try:
        yield
    except OSError as error:
        raise UsageError(f"a file cannot be written: {error}") from error
