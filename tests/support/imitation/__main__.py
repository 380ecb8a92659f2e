"""
Run Python on Linux, but make it behave as if it were on macOS or Windows. Python subprocesses are affected too.

    python -m tests.support.imitation macos -m pytest tests/unit

This module prepares the environment, and `sitecustomize.py` changes each interpreter as it starts. The kernel and the
C extensions are still those of Linux. See docs/internals/testing.md.
"""

from __future__ import annotations

import argparse
import os
import resource
import sys
from contextlib import suppress
from pathlib import Path

MACOS_OPEN_FILES = 256
MACOS_TMPDIR_LENGTH = 48  # /var/folders/<2 characters>/<30 characters>/T


def _macos_tmpdir() -> str:
    """Return a temporary directory whose path resembles a macOS `TMPDIR`: it is long and contains a symbolic link."""
    link = Path(f"/tmp/imitated-macos-{os.getuid()}-".ljust(MACOS_TMPDIR_LENGTH, "x"))
    target = link.with_suffix(".private")
    target.mkdir(exist_ok=True)
    with suppress(FileExistsError):
        link.symlink_to(target)
    return f"{link}/"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.support.imitation")
    parser.add_argument("system", choices=["macos", "windows"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="the arguments for Python")
    options = parser.parse_args()
    if sys.platform == "linux":
        paths = [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]
        os.environ.update(IMITATED_SYSTEM=options.system, PYTHONPATH=os.pathsep.join(filter(None, paths)))
        if options.system == "macos":
            os.environ["TMPDIR"] = _macos_tmpdir()
            _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (MACOS_OPEN_FILES, hard))
    elif (sys.platform, options.system) != ("darwin", "macos"):
        parser.error("only Linux can imitate another system")
    os.execv(sys.executable, [sys.executable, *options.arguments])


if __name__ == "__main__":
    main()
