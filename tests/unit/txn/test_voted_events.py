"""Tests of how a caller fetches and validates the events of a callee."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.errors import RemoteProtocolError, ServiceUnreachable
from coordlib.machine.maps import Maps
from coordlib.machine.streams import Streams
from coordlib.operations.request import Failure, Success
from coordlib.txn.exports import LISTENERS, Callee, CalleeVote, Listener
from coordlib.txn.gtid import BranchName
from coordlib.txn.service import ServiceReply, Status, VotedEvents, decode_service_reply

EVENTS = VotedEvents([[Streams.append_events.part(b"order", [(bytes(16), "Placed", b"", b"")])]], [], [])
BQUAL = Listener(BranchName(LISTENERS.tag, b"no", 64).pack(), session=7, has_events=True).bqual
BRANCHES = [[LISTENERS.name, "node", BQUAL]]
UNDELIVERED = Failure(ServiceUnreachable("no member knows a route to it"))


def callee_with_events() -> Callee:
    callee = Callee("POST", bytes(16))
    callee.take(CalleeVote(Status.VOTED, BRANCHES, session=7, execution=300))
    return callee


def test_an_undelivered_fetch_is_sent_again() -> None:
    """A callee can answer its first request before the members know a route to it."""
    callee = callee_with_events()
    assert callee.read_vote(UNDELIVERED).should_resend
    result = callee.read_vote(Success(ServiceReply(Status.VOTED, BRANCHES, events=EVENTS).encode()))
    assert (result.error, callee.events) == (None, EVENTS)


@pytest.mark.parametrize(
    "reply", [ServiceReply(Status.REFUSED, "service '' is not hosted here"), ServiceReply(Status.VOTED, BRANCHES)]
)
def test_a_vote_that_announces_events_does_not_count_without_them(reply: ServiceReply) -> None:
    """A service of version 0.7.0 passes on the vote of a forwarded request, but cannot pass on its events."""
    result = callee_with_events().read_vote(Success(reply.encode()))
    assert ("could not be fetched" in str(result.error), result.should_resend) == (True, False)


@pytest.mark.parametrize(
    "fields",
    [
        {"batches": [[Maps.delete_key.part(b"stock", b"apple")]]},
        {"batches": [[(Streams.append_events.number, b"order", [(1, 2)])]]},
        {"batches": [7]},
        {"conditions": [Maps.key_is_at.part(b"stock", b"apple", 1)]},
        {"versioned": [b"order"]},
    ],
)
def test_a_vote_can_bring_only_well_formed_changes_to_streams(fields: dict[str, Any]) -> None:
    with pytest.raises(RemoteProtocolError):
        decode_service_reply(ServiceReply(Status.VOTED, BRANCHES, events=EVENTS._replace(**fields)).encode())
