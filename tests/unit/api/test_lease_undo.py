"""
Tests of the clean-up after a client requests a lease but gets no reply.

The client may have been granted the lease, so it sends a release. This must not free a lease that another client holds.
"""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.api.recipes.leases import _LeaseBase
from coordlib.errors import IndeterminateError
from tests.support.harnesses.node import TIMEOUT_MS, follower_of, leader_of, run, running


@pytest.mark.slow
@pytest.mark.parametrize("loses_session", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
def test_the_undo_frees_only_the_lease_that_it_acquired(
    monkeypatch: pytest.MonkeyPatch, is_held: bool, loses_session: bool
) -> None:
    with running(1) as world:
        holder: Any = leader_of(world).application
        rival: Any = follower_of(world).application
        assert world.run(TIMEOUT_MS, lambda: rival.kernel.has_usable_leader)
        if is_held:
            assert run(holder, _LeaseBase(holder, "a")._acquire_gen("holder", 600))
        session = rival.kernel.session
        with monkeypatch.context() as patch:
            patch.setattr(session, "receive", lambda replies, now, member: None)
            attempt = rival.start_operation(_LeaseBase(rival, "a")._acquire_gen("rival", 600))
            world.run(TIMEOUT_MS if loses_session else 100)
            assert isinstance(attempt.error, IndeterminateError) == loses_session
            attempt.cancel()
        world.run(TIMEOUT_MS)
        assert (run(holder, _LeaseBase(holder, "a")._remaining_gen()) is not None) == is_held
