"""
The rows of the failure table in docs/internals/transaction-protocol.md in which connections break and no process dies.

As in test_failure_table, but the connections of members, initiator, service and databases go through proxies, which can cut
them. This process has direct connections. It has the databases registered, so it finishes branches that others leave.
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
    Process,
    Stage,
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
def stage(
    postgresql_server: PostgreSQLServer, links: Links, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Stage]:
    with pytest.MonkeyPatch.context() as patch:
        for name in ("SEARCH_EVERY_MS", "SEARCH_AGAIN_MS"):
            patch.setattr(agent, name, SEARCH_EVERY_MS)
        directory = tmp_path_factory.mktemp("partitions")
        with Stage(postgresql_server, directory, "partitions", links=links) as stage:
            yield stage


def waiting(
    stage: Stage,
    number: str,
    places: list[str] = EVERYWHERE,
    *,
    pause: str = "before-decide",
    timeout: float = 20.0,
) -> Process:
    """Start a transfer whose initiator waits at a given point."""
    initiator = stage.transfer(number, places, pause=pause, timeout=timeout)
    assert initiator.said() == "waiting"
    return initiator


def test_a_vote_never_comes(stage: Stage, links: Links) -> None:
    """A database has prepared, but its vote is lost. The others wait until the timeout, no longer."""
    initiator = waiting(stage, "p0", pause="before-prepare", timeout=TIMEOUT_SECONDS)
    links.cut([("second", "initiator")])
    initiator.go_on()
    stage.until(lambda: links.kept_bytes("second", "initiator"), Bounds.answer)
    stage.await_end("p0", NOWHERE, TIMEOUT_SECONDS + Bounds.decided)
    links.heal()
    assert initiator.said() == "aborted vote-no"
    stage.rest(initiator)


def test_initiator_is_cut_off_before_the_decision(stage: Stage, links: Links) -> None:
    """When its session has ended, the transaction is aborted. The initiator is told so when it is back."""
    initiator = waiting(stage, "p1")
    links.isolate("initiator", MEMBERS)
    initiator.go_on()
    stage.await_end("p1", NOWHERE, Bounds.undecided)
    assert links.heal().number > 0
    assert initiator.said() == "aborted resolved"
    stage.await_end("p1", NOWHERE, Bounds.told)
    stage.rest(initiator)


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_reply_to_the_decision_is_lost(stage: Stage, links: Links, is_killed: bool) -> None:
    """The transaction is committed, and recovery finishes it. The initiator learns it when it is back."""
    number = f"p2-{is_killed}"
    initiator = waiting(stage, number)
    links.cut([(member, "initiator") for member in MEMBERS])
    initiator.go_on()
    stage.await_end(number, EVERYWHERE, Bounds.undecided)
    assert any(links.kept_bytes(member, "initiator") for member in MEMBERS)
    if is_killed:
        initiator.kill()
        links.heal()
        return
    links.heal()
    assert initiator.said() == "committed"
    stage.rest(initiator)


def test_no_reply_comes_in_time(stage: Stage, links: Links) -> None:
    """The initiator raises TransactionOutcomeUnknown with the gtid, by which the outcome can be found."""
    initiator = waiting(stage, "p3", timeout=TIMEOUT_SECONDS)
    links.cut([(member, "initiator") for member in MEMBERS])
    initiator.go_on()
    error, gtid = initiator.said().split()
    assert error == "TransactionOutcomeUnknown"
    outcome = stage.cluster.outcome(bytes.fromhex(gtid))
    assert outcome in ("committed", "aborted")
    links.heal()
    stage.await_end("p3", EVERYWHERE if outcome == "committed" else NOWHERE, Bounds.decided)
    stage.rest(initiator)


def test_service_is_cut_off_after_its_vote(stage: Stage, links: Links) -> None:
    """The others commit, and the service does when it is back."""
    initiator = waiting(stage, "p4")
    links.isolate("host", MEMBERS)
    initiator.go_on()
    assert initiator.said() == "committed"
    stage.until(lambda: not stage.prepared(), Bounds.decided)
    assert stage.found("p4") == ["first", "second", "map"]
    assert len(stage.pending()) == 1
    links.heal()
    stage.await_end("p4", EVERYWHERE, Bounds.decided)
    stage.rest(initiator)


def test_leader_is_cut_off_before_the_decision(stage: Stage, links: Links) -> None:
    """The next leader decides, by the same request."""
    initiator = waiting(stage, "p5")
    leader = stage.fleet.leader()
    term = leader.do("stats")["term"]
    links.isolate(leader.name, [name for name in MEMBERS if name != leader.name])
    initiator.go_on()
    assert initiator.said() == "committed"
    stage.await_end("p5", EVERYWHERE, Bounds.told)
    assert links.heal().number > 0
    assert stage.fleet.leader().do("stats")["term"] > term
    stage.rest(initiator)


@pytest.mark.parametrize("direction", ["request", "answer"])
def test_database_is_cut_off_from_the_initiator_after_the_decision(
    stage: Stage, links: Links, direction: str
) -> None:
    """Another process commits the branch; or it has committed, and only the reply is lost."""
    number = f"p7-{direction}"
    initiator = waiting(stage, number, pause="after-decide", timeout=TIMEOUT_SECONDS)
    link = ("initiator", "second") if direction == "request" else ("second", "initiator")
    links.cut([link])
    initiator.go_on()
    stage.await_end(number, EVERYWHERE, Bounds.decided)
    assert links.kept_bytes(*link) > 0
    assert initiator.said() == "committed"
    links.heal()
    stage.rest(initiator)


@pytest.mark.parametrize("direction", ["request", "answer"])
def test_database_is_cut_off_during_a_one_phase_commit(stage: Stage, links: Links, direction: str) -> None:
    """The outcome is unknown, whichever message was lost."""
    number = f"p8-{direction}"
    initiator = waiting(stage, number, ["second"], pause="before-one-phase")
    link = ("initiator", "second") if direction == "request" else ("second", "initiator")
    links.cut([link])
    initiator.go_on()
    stage.until(lambda: links.kept_bytes(*link), Bounds.answer)
    has_happened = direction == "answer"
    stage.until(lambda: (stage.found(number) == ["second"]) is has_happened, Bounds.answer)
    links.heal()
    assert initiator.said().startswith("TransactionOutcomeUnknown ")
    stage.await_end(number, ["second"] if has_happened else NOWHERE, Bounds.told)
    stage.rest(initiator)
