"""Check how the votes of a transaction's participants are collected."""

from __future__ import annotations

import pytest

from coordlib.operations.request import Success, Together
from coordlib.txn.exports import Callee, CalleeVote
from coordlib.txn.participants import PrepareResult, prepare_all_gen
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import ServiceReply, Status

GTID = b"g" * 16


def test_only_the_participants_that_have_yet_to_vote_are_asked() -> None:
    """Even a step that does nothing would cost a thread or a task."""
    callee, service = Callee("POST /reservations", GTID), RemoteParticipant("billing", 7, GTID, 0, 9000)
    callee.take(CalleeVote(Status.VOTED, [["inventory", "session 8", b"branch"]], session=8))
    voting = prepare_all_gen([callee, service], 9000, lambda: 0)

    asked = next(voting)
    assert isinstance(asked, Together) and len(asked.steps) == 1
    with pytest.raises(StopIteration) as finished:
        voting.send([Success(ServiceReply(Status.READ_ONLY).encode())])

    assert finished.value.value == [
        (callee, PrepareResult((("inventory", "session 8", b"branch"),))),
        (service, PrepareResult()),
    ]
