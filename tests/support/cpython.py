"""
CPython's own tests of locks and mappings, which we run against coordlib's.

Many builds of Python leave them out, and each release adds tests of its own internals. So we always load the files of
one release, from a package of Debian 12 that `.ci/run` installs.
"""

from __future__ import annotations

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

import pytest

_DIRECTORY = Path("/usr/lib/python3.11/test")


def load_cpython_tests(name: str) -> ModuleType:
    """Return a module of CPython's package `test`. Skip the calling module if that is not installed."""
    path = _DIRECTORY / f"{name}.py"
    if not path.exists():
        pytest.skip("CPython's tests are missing: apt-get install libpython3.11-testsuite", allow_module_level=True)
    spec = spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
