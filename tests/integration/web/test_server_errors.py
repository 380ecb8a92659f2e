"""A caller never commits after a request with an unsafe method has ended in a 5xx, even if it ignores the status."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import httpx
import pytest

import coordlib
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.web import ASGIMiddleware, WSGIMiddleware, expecting
from coordlib.testing.ports import free_port
from tests.support.web_shop import ORIGIN

Call = Callable[[str, int | Exception], int]


@pytest.fixture(params=["wsgi", "asgi"])
def call(cluster: coordlib.Cluster, request: pytest.FixtureRequest) -> Call:
    """Return a function that calls a handler which writes nothing, and either responds with a status or raises."""

    def over_wsgi(method: str, outcome: int | Exception) -> int:
        def app(environ: Any, start_response: Any) -> list[bytes]:
            if isinstance(outcome, Exception):
                raise outcome
            start_response(f"{outcome} Whatever", [])
            return []

        server = httpx.WSGITransport(WSGIMiddleware(app, cluster, paths=["/"]))
        return httpx.Client(transport=Transport(ORIGIN, transport=server)).request(method, ORIGIN).status_code

    def over_asgi(method: str, outcome: int | Exception) -> int:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            if isinstance(outcome, Exception):
                raise outcome
            await send({"type": "http.response.start", "status": outcome})
            await send({"type": "http.response.body"})

        server = httpx.ASGITransport(ASGIMiddleware(app, cluster, paths=["/"]), raise_app_exceptions=False)
        client = httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=server))
        return asyncio.run(client.request(method, ORIGIN)).status_code

    return over_wsgi if request.param == "wsgi" else over_asgi


def test_a_server_error_aborts_if_the_method_is_unsafe(cluster: coordlib.Cluster, call: Call) -> None:
    outcomes: dict[str, int | Exception] = {"POST": 500, "PUT": 503, "PATCH": OSError(), "DELETE": OSError("x" * 5000)}
    for method, outcome in outcomes.items():
        with (
            pytest.raises(coordlib.TransactionAborted, match=r"retry the whole transaction.*independent\(\)"),
            cluster.transaction(),
        ):
            cluster.map("orders")[method] = call(method, outcome)
    assert not cluster.map("orders")


def warnings_in(caplog: pytest.LogCaptureFixture) -> dict[str, str]:
    """Return the transaction id of each of coordlib's warnings about a transaction, by event."""
    records = [vars(record) for record in caplog.records if record.levelno == logging.WARNING]
    return {record["event"]: record["gtid"] for record in records if "gtid" in record}


def test_both_sides_log_a_server_error_even_if_the_caller_raises_its_own_exception(
    cluster: coordlib.Cluster, call: Call, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(LookupError) as caught, cluster.transaction() as tx:
        raise LookupError(call("POST", 503))
    assert warnings_in(caplog) == {"transaction.voted-no": tx.gtid.hex(), "transaction.aborted": tx.gtid.hex()}
    (note,) = caught.value.__notes__
    assert tx.gtid.hex() in note
    assert "the callee of POST / refused: it answered with status 503" in note


def test_the_message_of_a_handlers_exception_reaches_the_caller_but_not_the_logs(
    cluster: coordlib.Cluster, call: Call, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(coordlib.TransactionAborted, match="no card 4242-4242"), cluster.transaction():
        call("POST", ValueError("no card 4242-4242"))
    assert sum("it raised ValueError" in message for message in caplog.messages) == 2
    assert not any("4242-4242" in message for message in caplog.messages)


def test_a_client_error_causes_no_warning(
    cluster: coordlib.Cluster, call: Call, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(LookupError), cluster.transaction():
        raise LookupError(call("POST", 409))
    assert warnings_in(caplog) == {}


def test_a_dead_callee_is_logged_with_its_address_but_without_the_query(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    origin = f"http://127.0.0.1:{free_port()}"
    with (
        httpx.Client(transport=Transport(origin), trust_env=False) as client,
        pytest.raises(httpx.ConnectError) as caught,
        cluster.transaction() as tx,
    ):
        client.post(f"{origin}/charges?card=4242-4242")
    expected = (
        f"the callee of POST /charges at {origin} has not answered: the request raised ConnectError. "
        f"Transaction {tx.gtid.hex()} was aborted (vote-no)"
    )
    assert caught.value.__notes__ == [expected]
    assert expected in caplog.messages


def test_a_failed_lookup_an_expected_client_error_and_an_optional_call_do_not_abort(
    cluster: coordlib.Cluster, call: Call
) -> None:
    with cluster.transaction(), expecting(499):
        statuses = [call("GET", OSError()), call("HEAD", 503), call("OPTIONS", 500), call("POST", 499)]
        with coordlib.independent():
            statuses.append(call("POST", 503))
        cluster.map("orders")["first"] = statuses
    assert cluster.map("orders")["first"] == [500, 503, 500, 499, 503]


def test_a_conflict_before_the_first_write_is_still_retried(cluster: coordlib.Cluster, call: Call) -> None:
    outcomes: list[int | Exception] = [coordlib.TransactionConflict("a deadlock"), 200]
    assert cluster.transactional(lambda: call("POST", outcomes.pop(0)))() == 200


def test_join_transaction_votes_read_only_whatever_the_name_of_the_call(cluster: coordlib.Cluster) -> None:
    with cluster.transaction(), cluster.export_transaction("POST") as exported:
        with pytest.raises(KeyError), cluster.join_transaction(exported.header, "POST") as joined:
            raise KeyError
        with expecting(coordlib.ServiceError):
            exported.receive(joined.vote)
        cluster.map("orders")["first"] = 1
    assert "first" in cluster.map("orders")
