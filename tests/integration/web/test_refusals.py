"""Check that coordlib's reason for a refusal in a callee reaches the initiator and the log."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httpx
import pytest

import coordlib
from coordlib.contrib.httpx import Transport
from coordlib.contrib.web import WSGIMiddleware
from coordlib.txn.branches import BranchFailed
from tests.support.programs import service_of
from tests.support.resources import OnePhaseStore, Store
from tests.support.web_shop import ORIGIN

Handler = Callable[[], object]


def over_http(cluster: coordlib.Cluster, handler: Handler) -> Handler:
    def app(environ: Any, start_response: Any) -> list[bytes]:
        status = "500 Internal Server Error"
        with suppress(Exception):  # like a framework whose error handling coordlib cannot see
            handler()
            status = "200 OK"
        start_response(status, [])
        return []

    client = httpx.Client(
        transport=Transport(ORIGIN, transport=httpx.WSGITransport(WSGIMiddleware(app, cluster, paths=["/"])))
    )
    return lambda: client.post(ORIGIN).raise_for_status()


def as_service(cluster: coordlib.Cluster, handler: Handler) -> Handler:
    def handle() -> None:
        try:
            handler()
        except Exception:
            raise RuntimeError("something went wrong") from None

    cluster.participant("relay")(service_of(handle=handle))
    cluster.host_services()
    return lambda: cluster.service("relay").handle()


@pytest.mark.parametrize("route", ["http", "service", "http http", "http service", "service http"])
@pytest.mark.parametrize(
    ("reason", "is_swallowed"),
    [("two-phase commit", False), ("two-phase commit", True), ("cannot change maps", False), ("at the vote", False)],
)
def test_the_reason_reaches_the_initiator_and_is_logged_once(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, route: str, reason: str, is_swallowed: bool
) -> None:
    store = cluster.resource(OnePhaseStore("stock") if reason == "two-phase commit" else Store("stock"))
    store.at, store.problem = "prepare", BranchFailed("at the vote")

    def handler() -> None:
        with suppress(*[coordlib.UsageError] * is_swallowed):
            cluster.current_transaction().enlist(store)
            if reason == "cannot change maps":
                cluster.map("stock")["apple"] = 1

    call: Handler = handler
    for hop in reversed(route.split()):
        call = over_http(cluster, call) if hop == "http" else as_service(cluster, call)
    with pytest.raises((coordlib.CoordError, httpx.HTTPError)) as caught, cluster.transaction():
        cluster.map("orders")["first"] = 1
        call()
    assert "".join(traceback.format_exception_only(caught.value)).count(reason) == 1
    # A callee further up may log its own vote, which names the callee that it has quoted.
    refusals = [record.message for record in caplog.records if vars(record).get("event") == "transaction.refused"]
    own = [text for text in refusals if reason in text and "callee of" not in text and "'relay'" not in text]
    assert len(own) == 1
