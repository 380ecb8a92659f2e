"""
Test the network failures listed in the failure table in docs/internals/transaction-protocol.md.

The setup is the same as in test_failure_table.py, except that traffic passes through proxies so that tests can cut
links. Only the test process connects directly. It recovers abandoned branches.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordlib.api.transactions.recovery import agent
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


def paused_transfer(
    deployment: Deployment,
    number: str,
    places: list[str] = EVERYWHERE,
    *,
    pause: str = "before-decide",
    timeout: float = 20.0,
) -> Process:
    """Start a transfer, and return its initiator once it has reached the `pause` point."""
    initiator = deployment.transfer(number, places, pause=pause, timeout=timeout)
    assert initiator.read_line() == "waiting"
    return initiator


def test_a_lost_vote_aborts_the_transaction_at_its_timeout(deployment: Deployment, links: Links) -> None:
    initiator = paused_transfer(deployment, "p0", pause="before-prepare", timeout=TIMEOUT_SECONDS)
    links.cut([("second", "initiator")])
    initiator.resume()
    deployment.until(lambda: links.kept_bytes("second", "initiator"), Bounds.answer)
    deployment.await_end("p0", NOWHERE, TIMEOUT_SECONDS + Bounds.decided)
    links.heal()
    assert initiator.read_line() == "aborted deadline"
    deployment.release(initiator)


def test_initiator_is_cut_off_before_the_decision(deployment: Deployment, links: Links) -> None:
    """The transaction aborts when the initiator's session expires, and the initiator finds out on reconnecting."""
    initiator = paused_transfer(deployment, "p1")
    links.isolate("initiator", MEMBERS)
    initiator.resume()
    deployment.await_end("p1", NOWHERE, Bounds.undecided)
    assert links.heal().number > 0
    assert initiator.read_line() == "aborted resolved"
    deployment.await_end("p1", NOWHERE, Bounds.redelivery)
    deployment.release(initiator)


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_reply_to_the_decision_is_lost(deployment: Deployment, links: Links, is_killed: bool) -> None:
    """Recovery finishes the committed transaction, and the initiator learns the outcome when it reconnects."""
    number = f"p2-{is_killed}"
    initiator = paused_transfer(deployment, number)
    links.cut([(member, "initiator") for member in MEMBERS])
    initiator.resume()
    deployment.await_end(number, EVERYWHERE, Bounds.undecided)
    assert any(links.kept_bytes(member, "initiator") for member in MEMBERS)
    if is_killed:
        initiator.kill()
        links.heal()
        return
    links.heal()
    assert initiator.read_line() == "committed"
    deployment.release(initiator)


def test_an_unanswered_decision_raises_outcome_unknown_with_an_id_to_look_up(
    deployment: Deployment, links: Links
) -> None:
    initiator = paused_transfer(deployment, "p3", timeout=TIMEOUT_SECONDS)
    links.cut([(member, "initiator") for member in MEMBERS])
    initiator.resume()
    error, gtid = initiator.read_line().split()
    assert error == "TransactionOutcomeUnknown"
    outcome = deployment.cluster.outcome(bytes.fromhex(gtid))
    assert outcome in ("committed", "aborted")
    links.heal()
    deployment.await_end("p3", EVERYWHERE if outcome == "committed" else NOWHERE, Bounds.decided)
    deployment.release(initiator)


def test_service_is_cut_off_after_its_vote(deployment: Deployment, links: Links) -> None:
    """The other participants commit immediately, and the service commits when it reconnects."""
    initiator = paused_transfer(deployment, "p4")
    links.isolate("host", MEMBERS)
    initiator.resume()
    assert initiator.read_line() == "committed"
    deployment.until(lambda: not deployment.prepared(), Bounds.decided)
    assert deployment.found("p4") == ["first", "second", "map"]
    assert len(deployment.pending()) == 1
    links.heal()
    deployment.await_end("p4", EVERYWHERE, Bounds.decided)
    deployment.release(initiator)


def test_leader_is_cut_off_before_the_decision(deployment: Deployment, links: Links) -> None:
    """The initiator resends its decision to the next leader, which commits it."""
    initiator = paused_transfer(deployment, "p5")
    leader = deployment.fleet.leader()
    term = leader.do("stats")["term"]
    links.isolate(leader.name, [name for name in MEMBERS if name != leader.name])
    initiator.resume()
    assert initiator.read_line() == "committed"
    deployment.await_end("p5", EVERYWHERE, Bounds.redelivery)
    assert links.heal().number > 0
    assert deployment.fleet.leader().do("stats")["term"] > term
    deployment.release(initiator)


@pytest.mark.parametrize("direction", ["request", "answer"])
def test_database_is_cut_off_from_the_initiator_after_the_decision(
    deployment: Deployment, links: Links, direction: str
) -> None:
    """
    The branch must end up committed, whether the COMMIT or its reply is lost.

    If the COMMIT never reaches the database, another process commits the branch.
    """
    number = f"p7-{direction}"
    initiator = paused_transfer(deployment, number, pause="after-decide", timeout=TIMEOUT_SECONDS)
    link = ("initiator", "second") if direction == "request" else ("second", "initiator")
    links.cut([link])
    initiator.resume()
    deployment.await_end(number, EVERYWHERE, Bounds.decided)
    assert links.kept_bytes(*link) > 0
    assert initiator.read_line() == "committed"
    links.heal()
    deployment.release(initiator)


@pytest.mark.parametrize("direction", ["request", "answer"])
def test_database_is_cut_off_during_a_one_phase_commit(deployment: Deployment, links: Links, direction: str) -> None:
    """The initiator cannot tell whether the COMMIT or its reply was lost, so it reports an unknown outcome."""
    number = f"p8-{direction}"
    initiator = paused_transfer(deployment, number, ["second"], pause="before-one-phase")
    link = ("initiator", "second") if direction == "request" else ("second", "initiator")
    links.cut([link])
    initiator.resume()
    deployment.until(lambda: links.kept_bytes(*link), Bounds.answer)
    has_happened = direction == "answer"
    deployment.until(lambda: (deployment.found(number) == ["second"]) is has_happened, Bounds.answer)
    links.heal()
    assert initiator.read_line().startswith("TransactionOutcomeUnknown ")
    deployment.await_end(number, ["second"] if has_happened else NOWHERE, Bounds.redelivery)
    deployment.release(initiator)
