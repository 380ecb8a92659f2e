"""Tests of finding transports by name."""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import EntryPoint

import pytest

from coordlib.errors import TransportNotFound
from coordlib.wire import transport as registry
from coordlib.wire.transport import TransportSettings
from coordlib_memory import MemoryTransport
from coordlib_zmq import ZmqTransport


def test_both_transports_are_found() -> None:
    assert ZmqTransport is registry.find_transport("zmq")
    assert MemoryTransport is registry.find_transport("memory")
    assert isinstance(registry.find_transport("memory")(TransportSettings()), MemoryTransport)
    assert {"memory", "zmq"} <= set(registry.installed())


def test_the_error_for_an_unknown_name_lists_the_known_transports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "_entry_points", dict)
    with pytest.raises(TransportNotFound, match=r"'carrier-pigeon'.*memory, zmq") as caught:
        registry.find_transport("carrier-pigeon")
    assert caught.value.details["installed"] == ("memory", "zmq")


def test_an_entry_point_can_add_a_transport_but_not_replace_a_bundled_one(monkeypatch: pytest.MonkeyPatch) -> None:
    points = {name: EntryPoint(name, "coordlib_memory:MemoryTransport", "") for name in ("other", "zmq")}
    monkeypatch.setattr(registry, "_entry_points", lambda: points)
    assert MemoryTransport is registry.find_transport("other")
    assert ZmqTransport is registry.find_transport("zmq")


def test_the_error_names_a_transport_that_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A broken installation must not look like a misspelled transport name."""
    broken = EntryPoint("broken", "no_such_package_anywhere:Transport", "")
    monkeypatch.setattr(registry, "_entry_points", lambda: {"broken": broken})
    with pytest.raises(TransportNotFound, match="no_such_package_anywhere"):
        registry.find_transport("broken")
    assert "broken" in registry.installed()


def test_the_memory_transport_is_found_without_reading_metadata() -> None:
    """Reading package metadata would slow down the start of `coordlib.local()`."""
    code = (
        "import sys; from coordlib.wire.transport import find_transport; find_transport('memory'); "
        "assert 'importlib.metadata' not in sys.modules and 'zmq' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, env={"PYTHONPATH": ":".join(sys.path)})
