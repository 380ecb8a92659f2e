"""
The rows of the failure table in docs/internals/transaction-protocol.md in which connections break and no process dies.

As in test_failure_table, but the connections of members, initiator, service and databases go through proxies, which can
cut them. This process has direct connections. It has the databases registered, so it finishes branches that others
leave.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordlib.api.transactions import agent
from coordlib.testing.databases import PostgreSQLServer
from tests.support.crash_points.deployment import (
    EVERYWHERE,
    NOWHERE,
    SEARCH_EVERY_MS,
    TIMEOUT_SECONDS,
    Bounds,
    Deployment,
    Process,
)
from tests.support.remote_members import Links

pytestmark = [pytest.mark.slow, pytest.mark.timeout(170)]

MEMBERS = ("n1", "n2", "n3")
DATABASES = ("first", "second")


@pytest.fixture(scope="module")
def links(postgresql_server: PostgreSQLServer) -> Iterator[Links]:
    servers = dict.fromkeys(DATABASES, str(postgresql_server.socket))
    with Links(MEMBERS, ("initiator", "host"), servers) as links:
        yield links


@pytest.fixture(scope="module")
def deployment(
    postgresql_server: PostgreSQLServer, links: Links, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    with pytest.MonkeyPatch.context() as patch:
        for name in ("SEARCH_EVERY_MS", "SEARCH_AGAIN_MS"):
            patch.setattr(agent, name, SEARCH_EVERY_MS)
        directory = tmp_path_factory.mktemp("partitions")
        with Deployment(postgresql_server, directory, "partitions", links=links) as deployment:
            yield deployment


def waiting(
    deployment: Deployment,
    number: str,
    places: list[str] = EVERYWHERE,
    *,
    pause: str = "before-decide",
    timeout: float = 20.0,
) -> Process:
    """Start a transfer whose initiator waits at a given point."""
    initiator = deployment.transfer(number, places, pause=pause, timeout=timeout)
    assert initiator.said() == "waiting"
    return initiator


def test_a_vote_never_comes(deployment: Deployment, links: Links) -> None:
    """A database has prepared, but its vote is lost. The others wait until the timeout, no longer."""
    initiator = waiting(deployment, "p0", pause="before-prepare", timeout=TIMEOUT_SECONDS)
    links.cut([("second", "initiator")])
    initiator.go_on()
    deployment.until(lambda: links.kept_bytes("second", "initiator"), Bounds.answer)
    deployment.await_end("p0", NOWHERE, TIMEOUT_SECONDS + Bounds.decided)
    links.heal()
    assert initiator.said() == "aborted vote-no"
    deployment.rest(initiator)


def test_initiator_is_cut_off_before_the_decision(deployment: Deployment, links: Links) -> None:
    """When its session has ended, the transaction is aborted. The initiator is told so when it is back."""
    initiator = waiting(deployment, "p1")
    links.isolate("initiator", MEMBERS)
    initiator.go_on()
    deployment.await_end("p1", NOWHERE, Bounds.undecided)
    assert links.heal().number > 0
    assert initiator.said() == "aborted resolved"
    deployment.await_end("p1", NOWHERE, Bounds.told)
    deployment.rest(initiator)


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_reply_to_the_decision_is_lost(deployment: Deployment, links: Links, is_killed: bool) -> None:
    """The transaction is committed, and recovery finishes it. The initiator learns it when it is back."""
    number = f"p2-{is_killed}"
    initiator = waiting(deployment, number)
    links.cut([(member, "initiator") for member in MEMBERS])
    initiator.go_on()
    deployment.await_end(number, EVERYWHERE, Bounds.undecided)
    assert any(links.kept_bytes(member, "initiator") for member in MEMBERS)
    if is_killed:
        initiator.kill()
        links.heal()
        return
    links.heal()
    assert initiator.said() == "committed"
    deployment.rest(initiator)


def test_no_reply_comes_in_time(deployment: Deployment, links: Links) -> None:
    """The initiator raises TransactionOutcomeUnknown with the gtid, by which the outcome can be found."""
    initiator = waiting(deployment, "p3", timeout=TIMEOUT_SECONDS)
    links.cut([(member, "initiator") for member in MEMBERS])
    initiator.go_on()
    error, gtid = initiator.said().split()
    assert error == "TransactionOutcomeUnknown"
    outcome = deployment.cluster.outcome(bytes.fromhex(gtid))
    assert outcome in ("committed", "aborted")
    links.heal()
    deployment.await_end("p3", EVERYWHERE if outcome == "committed" else NOWHERE, Bounds.decided)
    deployment.rest(initiator)


def test_service_is_cut_off_after_its_vote(deployment: Deployment, links: Links) -> None:
    """The others commit, and the service does when it is back."""
    initiator = waiting(deployment, "p4")
    links.isolate("host", MEMBERS)
    initiator.go_on()
    assert initiator.said() == "committed"
    deployment.until(lambda: not deployment.prepared(), Bounds.decided)
    assert deployment.found("p4") == ["first", "second", "map"]
    assert len(deployment.pending()) == 1
    links.heal()
    deployment.await_end("p4", EVERYWHERE, Bounds.decided)
    deployment.rest(initiator)


def test_leader_is_cut_off_before_the_decision(deployment: Deployment, links: Links) -> None:
    """The next leader decides, by the same request."""
    initiator = waiting(deployment, "p5")
    leader = deployment.fleet.leader()
    term = leader.do("stats")["term"]
    links.isolate(leader.name, [name for name in MEMBERS if name != leader.name])
    initiator.go_on()
    assert initiator.said() == "committed"
    deployment.await_end("p5", EVERYWHERE, Bounds.told)
    assert links.heal().number > 0
    assert deployment.fleet.leader().do("stats")["term"] > term
    deployment.rest(initiator)


@pytest.mark.parametrize("direction", ["request", "answer"])
def test_database_is_cut_off_from_the_initiator_after_the_decision(
    deployment: Deployment, links: Links, direction: str
) -> None:
    """Another process commits the branch; or it has committed, and only the reply is lost."""
    number = f"p7-{direction}"
    initiator = waiting(deployment, number, pause="after-decide", timeout=TIMEOUT_SECONDS)
    link = ("initiator", "second") if direction == "request" else ("second", "initiator")
    links.cut([link])
    initiator.go_on()
    deployment.await_end(number, EVERYWHERE, Bounds.decided)
    assert links.kept_bytes(*link) > 0
    assert initiator.said() == "committed"
    links.heal()
    deployment.rest(initiator)


@pytest.mark.parametrize("direction", ["request", "answer"])
def test_database_is_cut_off_during_a_one_phase_commit(deployment: Deployment, links: Links, direction: str) -> None:
    """The outcome is unknown, whichever message was lost."""
    number = f"p8-{direction}"
    initiator = waiting(deployment, number, ["second"], pause="before-one-phase")
    link = ("initiator", "second") if direction == "request" else ("second", "initiator")
    links.cut([link])
    initiator.go_on()
    deployment.until(lambda: links.kept_bytes(*link), Bounds.answer)
    has_happened = direction == "answer"
    deployment.until(lambda: (deployment.found(number) == ["second"]) is has_happened, Bounds.answer)
    links.heal()
    assert initiator.said().startswith("TransactionOutcomeUnknown ")
    deployment.await_end(number, ["second"] if has_happened else NOWHERE, Bounds.told)
    deployment.rest(initiator)
