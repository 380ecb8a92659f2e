"""A `MemberDriver` whose methods tests can call directly, without starting the node thread."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

from coordlib.node.member.driver import MemberDriver

ROUTE = b"route"


def bare_driver() -> Any:
    """Return a driver with mock links and storage, bypassing its constructor."""
    driver = MemberDriver.__new__(MemberDriver)
    vars(driver).update(name="n1", _shard_text="", _links=Mock(), _storage=Mock(), _disk=Mock())
    return driver
