"""Check that no service call fails during a rolling restart of the real members that relay the calls."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import coordlib
from tests.support.programs import service_of, until
from tests.support.remote_members import RemoteMembers
from tests.support.resources import Store

STOPS = 2
CALLERS = 12


@pytest.mark.slow
def test_no_call_fails_when_the_leader_is_stopped_gracefully(tmp_path: Path) -> None:
    with ExitStack() as stack:
        members = stack.enter_context(RemoteMembers(str(tmp_path)))
        endpoints = list(members.endpoints.values())
        host, middle, caller = clients = [
            stack.enter_context(coordlib.connect(endpoints, cluster="bench", secret=members.secret)) for _ in range(3)
        ]
        ledger = host.resource(Store("ledger"))
        committed: list[str] = []
        is_done = threading.Event()

        @host.participant("billing")
        class Billing:
            def quote(self, seconds: float) -> None:
                time.sleep(seconds)

            def charge(self, order: str) -> None:
                host.current_transaction().enlist(ledger).append(order)

        middle.participant("checkout")(service_of(charge=middle.service("billing").charge))
        host.host_services()
        middle.host_services()

        def charge(service: str, order: str, *, writes_map: bool) -> None:
            with caller.transaction() as tx:
                caller.service(service).charge(order)
                if writes_map:
                    caller.map("orders")[order] = "paid"
            assert not tx.unfinished
            committed.append(order)

        calls: list[Callable[[str], object]] = [
            lambda _: caller.service("billing").quote(0),
            lambda _: caller.service("billing").quote(0.3),
            lambda order: charge("billing", order, writes_map=False),
            lambda order: charge("billing", order, writes_map=True),
            lambda order: charge("checkout", order, writes_map=False),
            lambda order: charge("checkout", order, writes_map=True),
        ]

        def keep_calling(number: int) -> int:
            count = 0
            while not is_done.is_set():
                calls[number % len(calls)](f"{number}-{count}")
                count += 1
            return count

        with ThreadPoolExecutor(CALLERS) as pool:
            results = pool.map(keep_calling, range(CALLERS))
            try:
                for _ in range(STOPS):
                    until(lambda: all(len(client.stats()["connected"]) == 3 for client in clients))
                    leader = members.leader()
                    assert leader.end() == 0
                    members.restart(leader.name)
            finally:
                is_done.set()
        counts = list(results)
        assert all(counts)
        assert sorted(ledger.rows) == sorted(committed)
