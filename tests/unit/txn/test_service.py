"""Check how a service and a transaction's initiator handle malformed messages from each other."""

from __future__ import annotations

from typing import Any

import pytest

from coordlib.cbor import encode
from coordlib.errors import RemoteProtocolError
from coordlib.operations.request import Success
from coordlib.txn.participants import FinishResult
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import (
    FORMAT,
    ServiceCall,
    ServiceReply,
    Status,
    Verb,
    decode_error_report,
    decode_service_call,
    decode_service_reply,
)

GTID = b"g" * 16


@pytest.mark.parametrize(
    "change",
    [{"verb": 99}, {"gtid": b"short"}, {"gtid": b""}, {"seq": -1}, {"payload": "text"}, {"service": "s" * 10_000}],
)
def test_a_call_with_an_invalid_field_is_refused(change: dict[str, Any]) -> None:
    call = ServiceCall(Verb.PREPARE, "stock", GTID, 0, 1, 9000, "take", b"")
    assert decode_service_call(call.encode()) == call
    with pytest.raises(RemoteProtocolError, match="malformed call"):
        decode_service_call(call._replace(**change).encode())


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"\xff", "malformed reply"),
        (encode([FORMAT, 99, None]), "malformed reply"),
        (encode([FORMAT, Status.READ_ONLY.value, None, [1]]), "malformed reply"),
        (encode([FORMAT]), "same version of coordlib"),
        (encode([FORMAT + 1, Status.READ_ONLY.value, None]), "same version of coordlib"),
    ],
)
def test_a_reply_that_is_malformed_or_has_another_format_is_refused(body: bytes, message: str) -> None:
    with pytest.raises(RemoteProtocolError, match=message):
        decode_service_reply(body)


@pytest.mark.parametrize("payload", [None, ["KeyError"], ["KeyError", "k", [1], b""]])
def test_a_malformed_error_report_is_refused(payload: object) -> None:
    with pytest.raises(RemoteProtocolError, match="malformed reply"):
        decode_error_report(ServiceReply(Status.RAISED, payload))


def test_a_malformed_vote_leaves_it_uncertain_whether_the_service_has_prepared() -> None:
    participant = RemoteParticipant("stock", 7, GTID, 0, 9000)
    vote = participant.read_vote(Success(ServiceReply(Status.VOTED, [["orders"]]).encode()))
    assert isinstance(vote.error, RemoteProtocolError)
    assert vote.is_uncertain and not vote.prepared


def test_a_malformed_reply_to_a_one_phase_commit_is_not_taken_for_a_rollback() -> None:
    assert RemoteParticipant("stock", 7, GTID, 0, 9000).read_one_phase(Success(b"\xff")).is_uncertain


@pytest.mark.parametrize("payload", [None, [["text"], []], [[], [[b"branch"]]]])
def test_a_malformed_reply_to_a_commit_leaves_the_service_unfinished(payload: object) -> None:
    participant = RemoteParticipant("stock", 7, GTID, 0, 9000)
    assert participant.read_finish(True, Success(ServiceReply(Status.ENDED, payload).encode())) == FinishResult(False)
