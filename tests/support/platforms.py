"""Helpers for tests that depend on the operating system."""

from __future__ import annotations

import sys

import pytest


def needs_linux(feature: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test unless `sys.platform` is Linux. `feature` names what the test needs."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux for {feature}")


NEEDS_SHARED_PORTS = needs_linux("listening with two secrets on one port")
NEEDS_BYTE_COUNTERS = needs_linux("the byte counters of a connection")


def install_command(*, apt: str, brew: str) -> str:
    """Return the command that installs a program on this system, given its package names in Debian and Homebrew."""
    return f"brew install {brew}" if sys.platform == "darwin" else f"apt-get install {apt}"
