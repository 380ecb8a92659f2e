"""Run tooz's own test suite with coordlib's driver against a real member."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("sysv_ipc", reason="tooz[ipc] is not installed: `make test-slow` installs it")

from tooz import coordination
from tooz.tests import test_coordination, test_partitioner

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
