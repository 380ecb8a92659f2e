"""Run tooz's own test suite with coordlib's driver against a real member, and test the driver's errors."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

pytest.importorskip("sysv_ipc", reason="tooz[ipc] is not installed: `make test-all` installs it")

from tooz import ToozError, coordination
from tooz.tests import test_coordination, test_partitioner

import coordlib
from tests.support.command_line import Members, start_members

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def single_member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    members = start_members(["solo"], tmp_path_factory.mktemp("tooz"))
    yield members
    members.close()


@pytest.fixture(autouse=True)
def _coordinators(single_member: Members, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Tell the tests where the cluster is, and stop the coordinators that they leave running."""
    made: list[coordination.CoordinationDriver] = []
    make = coordination.get_coordinator

    def remember(*args: Any) -> coordination.CoordinationDriver:
        made.append(make(*args))
        return made[-1]

    monkeypatch.setattr(coordination, "get_coordinator", remember)
    monkeypatch.setenv("TOOZ_TEST_URL", single_member.endpoints["solo"].replace("tcp:", "coordlib:") + "/shop")
    monkeypatch.setenv("COORDLIB_SECRET", single_member.secret)
    yield
    for coordinator in made:
        if coordinator.is_started:
            coordinator.stop()


class TestAPI(test_coordination.TestAPI):
    # These would skip themselves: three are for drivers that need `heartbeat()`, and one names other drivers.
    test_heartbeat = test_heartbeat_loop = test_timeout = test_watch_join_group_disappear = None  # type: ignore[assignment]


class TestPartitioner(test_partitioner.TestPartitioner):
    pass


@pytest.fixture
def coordinator() -> coordination.CoordinationDriver:
    return coordination.get_coordinator(os.environ["TOOZ_TEST_URL"], b"worker")


def test_a_lock_needs_a_started_coordinator(coordinator: coordination.CoordinationDriver) -> None:
    with pytest.raises(ToozError, match=r"call start\(\) first"):
        coordinator.get_lock(b"report").acquire()


@pytest.mark.parametrize(
    ("cause", "kind"),
    [(coordlib.CommitTimeout("no reply"), coordination.OperationTimedOut), (coordlib.Overloaded("busy"), ToozError)],
)
def test_errors_are_translated_to_tooz_exceptions(
    coordinator: coordination.CoordinationDriver, cause: Exception, kind: type[ToozError]
) -> None:
    coordinator.start()
    lock = coordinator.get_lock(b"report")
    with patch.object(coordlib.Lock, "acquire", side_effect=cause), pytest.raises(ToozError) as caught:
        lock.acquire()
    assert (caught.type, caught.value.cause) == (kind, cause)
    assert not lock.is_still_owner()
