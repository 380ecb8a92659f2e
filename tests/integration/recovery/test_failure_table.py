"""
Each row of the failure table in docs/internals/transaction-protocol.md, played with real processes.

There are three members, an initiator, a service, two PostgreSQL databases, a MariaDB database in the tests that
name it, and a replicated map. This process has the databases registered, so it finishes branches that others leave.

Each test ends with the same checks. The transfer is in all of its places or in none, nothing is in doubt, and
this took no longer than the table says. All earlier transfers are unchanged, and their sum is 0.

=========================================================  =============================================================
row                                                        test
=========================================================  =============================================================
initiator, before any prepare                              test_initiator_dies_before_any_prepare
initiator, after some or all votes, before DECIDE          test_initiator_dies_before_the_decision; stopped:
                                                           test_a_stopped_initiator_is_aborted; cut off:
                                                           test_partitions
initiator slow; recovery aborts the transaction first      test_a_stopped_initiator_is_aborted
initiator, DECIDE proposed, the reply is lost              test_partitions
initiator, after DECIDE                                    test_initiator_dies_after_the_decision
participant, before its vote                               test_service_dies_before_its_vote
participant, prepared, the vote is lost                    test_service_dies_with_its_vote,
                                                           test_database_server_dies_with_its_vote
participant, after its vote, before it is told             test_service_dies_after_its_vote_and_stays_down,
                                                           test_database_server_dies_after_its_vote; cut off:
                                                           test_partitions
participant, finished, the reply is lost                   test_service_dies_after_it_has_finished; a database:
                                                           test_partitions
an administrator ends a prepared branch                    test_an_administrator_rolls_back_a_committed_branch,
                                                           test_an_administrator_commits_an_aborted_branch
a database is restored from a backup                       test_postgresql (test_evidence_from_before_a_restore_is_not_trusted)
participant away for days                                  test_service_dies_after_its_vote_and_stays_down
leader, before DECIDE is committed                         test_leader_dies_with_a_decision[proposed]; cut off:
                                                           test_partitions
leader, after the commit, before the reply                 test_leader_dies_with_a_decision[committed]
leader, at any moment                                      test_leader_dies_at_any_moment
no quorum, then back                                       test_the_quorum_is_lost_before_the_decision
one phase, the connection breaks during COMMIT             test_partitions, test_server_dies_during_a_one_phase_commit
a clock jumps                                              test_clocks_jump
messages late, repeated, out of order                      test_messages_come_again_in_another_order
an ignored SQL error                                       test_an_ignored_error_is_a_vote_of_no
fork in a transaction                                      test_a_forked_child_is_not_in_the_transaction
=========================================================  =============================================================

`make bank` kills and cuts off processes at random.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest

from coordlib.api.transactions import agent
from coordlib.databases.mariadb.resource import MariaDB, MariaDBBranch
from coordlib.databases.postgresql.resource import PostgreSQLBranch
from coordlib.errors import CoordError, HeuristicOutcome, TransactionAborted, TransactionOutcomeUnknown
from coordlib.machine.transactions import Transactions
from coordlib.node.loop import monotonic_ms, wall_ms
from coordlib.operations.request import OpGen, Request
from coordlib.testing.databases import MariaDBServer, PostgreSQLServer
from coordlib.txn import commit
from coordlib.txn.branches import Finish, ResourceBusy
from coordlib.txn.service import RemoteParticipant, Status, Verb, decode_service_call, decode_service_reply
from coordlib.txn.transaction import TransactionRecord
from coordlib.wire.messages import RequestKind
from tests.support.crash_points.application import shares
from tests.support.crash_points.deployment import (
    EVERYWHERE,
    NOWHERE,
    SEARCH_EVERY_MS,
    TIMEOUT_SECONDS,
    Bounds,
    Deployment,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(170)]

WITH_MARIADB = ["first", "third", "vault", "map"]
BOTH = [pytest.param(EVERYWHERE, id="postgresql"), pytest.param(WITH_MARIADB, id="mariadb")]


@pytest.fixture(scope="module")
def deployment(
    postgresql_server: PostgreSQLServer, mariadb_server: MariaDBServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    with pytest.MonkeyPatch.context() as patch:
        for name in ("SEARCH_EVERY_MS", "SEARCH_AGAIN_MS"):
            patch.setattr(agent, name, SEARCH_EVERY_MS)
        directory = tmp_path_factory.mktemp("failures")
        with Deployment(
            postgresql_server,
            directory,
            "failures",
            mariadb=mariadb_server,
            program="tests.support.crash_points.member",
        ) as deployment:
            yield deployment


def book(deployment: Deployment, number: str, places: list[str], timeout: float = 30.0) -> None:
    """Make a transfer in this process."""
    deployment.all_ready()
    with deployment.cluster.transaction(timeout=timeout) as tx:
        for place, change in shares(places).items():
            if place == "map":
                deployment.cluster.map("transfers")[number] = change
            elif place == "vault":
                deployment.cluster.service("vault").book(number, change)
            else:
                cursor = tx.enlist(deployment.resources[place]).cursor()
                cursor.execute("INSERT INTO transfers VALUES (%s, %s)", (number, change))


# -- the initiator


def test_initiator_dies_before_any_prepare(deployment: Deployment) -> None:
    """Databases roll back when its connections close, and the service at its timeout at the latest."""
    deployment.transfer("r1", crash="before-prepare", timeout=TIMEOUT_SECONDS).died()
    deployment.await_end("r1", NOWHERE, TIMEOUT_SECONDS + Bounds.look + Bounds.answer)


@pytest.mark.parametrize(
    ("crash", "places"),
    [
        pytest.param("after-one-promise", EVERYWHERE, id="some"),
        pytest.param("after-prepare", EVERYWHERE, id="all"),
        pytest.param("after-prepare", WITH_MARIADB, id="all-mariadb"),
    ],
)
def test_initiator_dies_before_the_decision(deployment: Deployment, crash: str, places: list[str]) -> None:
    """All participants roll back when its session has ended, long before the timeout."""
    number = f"r2-{crash}-{places[1]}"
    deployment.transfer(number, places, crash=crash).died()
    if crash == "after-prepare":
        assert len(deployment.prepared()) == 2
    deployment.await_end(number, NOWHERE, Bounds.undecided)


def test_a_stopped_initiator_is_aborted(deployment: Deployment) -> None:
    """
    Prepared participants ask for the outcome, which aborts the transaction.

    The initiator is told so when it goes on.
    """
    initiator = deployment.transfer("r3", WITH_MARIADB, pause="before-decide", timeout=TIMEOUT_SECONDS)
    assert initiator.said() == "waiting"
    initiator.signal(signal.SIGSTOP)
    try:
        # MariaDB ends an idle session, and with it the branch's lock, at the transaction's timeout.
        deployment.await_end("r3", NOWHERE, TIMEOUT_SECONDS + Bounds.undecided)
    finally:
        initiator.signal(signal.SIGCONT)
    initiator.go_on()
    assert initiator.said() == "aborted resolved"
    deployment.await_end("r3", NOWHERE, Bounds.told)
    deployment.rest(initiator)


@pytest.mark.parametrize("places", BOTH)
def test_initiator_dies_after_the_decision(deployment: Deployment, places: list[str]) -> None:
    """Others commit the prepared branches: the service asks for the outcome, this process searches the databases."""
    deployment.transfer(f"r5-{places[1]}", places, crash="after-decide").died()
    deployment.await_end(f"r5-{places[1]}", places, Bounds.decided)


# -- the service


def test_service_dies_before_its_vote(deployment: Deployment) -> None:
    """The transaction is aborted."""
    host = deployment.host("host-called")
    initiator = deployment.transfer("r6", timeout=TIMEOUT_SECONDS)
    host.died()
    assert initiator.said().split()[0] in ("ServiceUnreachable", "aborted")
    deployment.await_end("r6", NOWHERE, Bounds.told)
    deployment.rest(initiator)


def test_service_dies_with_its_vote(deployment: Deployment) -> None:
    """It has prepared, but its vote is lost: aborted. After its restart it asks, and rolls back."""
    host = deployment.host("host-promised")
    initiator = deployment.transfer("r7", timeout=TIMEOUT_SECONDS)
    host.died()
    assert initiator.said() == "aborted vote-no"
    deployment.host()
    deployment.await_end("r7", NOWHERE, Bounds.decided)
    deployment.rest(initiator)


def test_service_dies_after_its_vote_and_stays_down(deployment: Deployment) -> None:
    """The others commit. Its branch stays pending until it is back."""
    host = deployment.host("host-told")
    initiator = deployment.transfer("r8")
    host.died()
    assert initiator.said() == "committed"
    deployment.until(lambda: not deployment.prepared(), Bounds.decided)
    assert deployment.found("r8") == ["first", "second", "map"]
    assert len(deployment.pending()) == 1
    deployment.host()
    deployment.await_end("r8", EVERYWHERE, Bounds.decided)
    deployment.rest(initiator)


def test_service_dies_after_it_has_finished(deployment: Deployment) -> None:
    """Its reply is lost. After its restart nothing is left to do, and the log forgets the branch."""
    host = deployment.host("host-finished")
    initiator = deployment.transfer("r9")
    host.died()
    assert initiator.said() == "committed"
    deployment.host()
    deployment.await_end("r9", EVERYWHERE, Bounds.told + 2 * agent.SEARCH_EVERY_MS / 1000)
    deployment.rest(initiator)


# -- a database's server


def strike_once(
    monkeypatch: pytest.MonkeyPatch, branches: list[tuple[type, str]], strike: Any, *, is_after: bool
) -> list[str]:
    """
    Call `strike` once, before or after the first of these methods runs.

    Returns the name of its resource in a list.
    """
    lock, struck = threading.Lock(), list[str]()

    def hit(branch: Any) -> None:
        with lock:
            if not struck:
                struck.append(branch.resource.name)
                strike(branch)

    def wrap(kind: type, name: str) -> None:
        original = getattr(kind, name)

        def flow(branch: Any) -> Any:
            if not is_after:
                hit(branch)
            result = yield from original(branch)
            if is_after:
                hit(branch)
            return result

        def plain(branch: Any) -> Any:
            if not is_after:
                hit(branch)
            result = original(branch)
            if is_after:
                hit(branch)
            return result

        monkeypatch.setattr(kind, name, flow if name.endswith("_gen") else plain)

    for kind, name in branches:
        wrap(kind, name)
    return struck


def test_database_server_dies_with_its_vote(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The branch is still prepared after the restart, but the vote is lost: aborted, and rolled back."""
    server = deployment.databases["first"].server
    promised: list[str] = []

    def strike(branch: Any) -> None:
        promised.extend(deployment.databases[branch.resource.name].prepared())
        server.kill()
        raise psycopg.OperationalError("the reply was lost")

    strike_once(monkeypatch, [(PostgreSQLBranch, "_prepare_gen")], strike, is_after=True)
    with pytest.raises(TransactionAborted) as caught:
        book(deployment, "r7-server", EVERYWHERE)
    assert caught.value.reason == "vote-no"
    assert len(promised) == 1
    server.start()
    deployment.await_end("r7-server", NOWHERE, Bounds.told)


@pytest.mark.parametrize("other", ["second", "third"])
def test_database_server_dies_after_its_vote(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    """The caller is told "committed". The branch is still prepared after the restart, and is committed."""
    number, places = f"r18-{other}", ["first", other, "map"]
    kind, name = (PostgreSQLBranch, "_commit_gen") if other == "second" else (MariaDBBranch, "commit")
    server = deployment.databases[other].server
    struck = strike_once(monkeypatch, [(kind, name)], lambda branch: server.kill(), is_after=False)
    book(deployment, number, places)
    assert struck
    server.start()
    deployment.await_end(number, places, Bounds.told)


def test_server_dies_during_a_one_phase_commit(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller cannot know whether the server received the COMMIT."""
    server = deployment.databases["first"].server
    kind = (PostgreSQLBranch, "_commit_unprepared_gen")
    strike_once(monkeypatch, [kind], lambda branch: server.restart(), is_after=False)
    with pytest.raises(TransactionOutcomeUnknown):
        book(deployment, "r15-server", ["first"])
    deployment.await_end("r15-server", NOWHERE, Bounds.told)


# -- administrators


def before_the_decision(monkeypatch: pytest.MonkeyPatch, act: Callable[[bytes], object]) -> None:
    """Let this process call `act(gtid)` when all participants have prepared, just before DECIDE."""
    original = commit._decide_body

    def decide(tx: TransactionRecord, gtid: bytes) -> bytes:
        act(tx.gtid)
        return original(tx, gtid)

    monkeypatch.setattr(commit, "_decide_body", decide)


def roll_back_by_hand(deployment: Deployment, branches: list[MariaDBBranch]) -> None:
    """
    Roll back a MariaDB branch as an administrator.

    While the branch's connection is open, the server lets nobody else end it. While it closes, the server may
    claim to have done so without doing it. So the resource waits for some time.
    """
    (branch,) = branches
    branch.connection._force_close()  # type: ignore[attr-defined]
    with contextlib.closing(deployment.databases["third"].resource("third")) as administrator:
        administrator.open(branch.resource.cluster)
        (found,) = administrator.prepared()

        def has_ended() -> bool:
            try:
                return administrator.finish(found, False) is Finish.DONE
            except ResourceBusy:
                return False

        deployment.until(has_ended, Bounds.answer)


@pytest.mark.parametrize("other", ["second", "third"])
def test_an_administrator_rolls_back_a_committed_branch(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    """The only way to a half-done transaction. It is noticed, raised and recorded."""
    number = f"broken-{other}"
    branches: list[MariaDBBranch] = []
    begin = MariaDB.begin

    def noted(*args: Any) -> MariaDBBranch:
        branches.append(begin(*args))
        return branches[-1]

    monkeypatch.setattr(MariaDB, "begin", noted)

    def interfere(_: bytes) -> None:
        if other == "second":
            deployment.databases["second"].end_by_hand("ROLLBACK")
        else:
            roll_back_by_hand(deployment, branches)

    before_the_decision(monkeypatch, interfere)
    with pytest.raises(HeuristicOutcome) as caught:
        book(deployment, number, ["first", other])
    assert deployment.found(number) == ["first"]
    assert len(caught.value.branches) == 1
    assert deployment.cluster.outcome(caught.value.gtid) == "committed"
    deployment.await_end(number, ["first"], Bounds.told)


def test_an_administrator_commits_an_aborted_branch(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """One database has the transfer, the others do not."""

    def interfere(gtid: bytes) -> None:
        deployment.databases["first"].end_by_hand("COMMIT")
        with deployment.client() as other:
            other._node.run(resolve(gtid))

    def resolve(gtid: bytes) -> OpGen[Any]:
        yield Request(RequestKind.COMMAND, Transactions.resolve.encode(gtid), monotonic_ms() + 10_000)

    before_the_decision(monkeypatch, interfere)
    with pytest.raises(HeuristicOutcome) as caught:
        book(deployment, "broken-first", ["first", "second"])
    assert deployment.cluster.outcome(caught.value.gtid) == "aborted"
    deployment.await_end("broken-first", ["first"], Bounds.told)


# -- the cluster


@pytest.mark.parametrize("moment", ["proposed", "committed"])
def test_leader_dies_with_a_decision(deployment: Deployment, moment: str) -> None:
    """
    Before it has sent the entry to anybody, or after the commit and before its reply. The next leader gets the same
    request, and the outcome is the same.
    """
    number = f"r12-{moment}"
    initiator = deployment.transfer(number, pause="before-decide")
    assert initiator.said() == "waiting"
    deployment.all_ready()
    leader = deployment.fleet.leader()
    leader.do("arm", moment=moment)
    initiator.go_on()
    assert initiator.said() == "committed"
    assert leader.kill() == -signal.SIGKILL  # it has killed itself
    (last,) = [line for line in deployment.fleet.logs()[leader.name].splitlines() if line.startswith("died:")]
    index, committed = (int(word.strip(",")) for word in (last.split()[4], last.split()[6]))
    assert f"decision {moment}" in last
    assert (committed >= index) == (moment == "committed")
    deployment.await_end(number, EVERYWHERE, Bounds.told)
    deployment.fleet.restart(leader.name)
    deployment.rest(initiator)


def test_leader_dies_at_any_moment(deployment: Deployment) -> None:
    """During one transfer after another. Each is whole, and ends as its caller was told."""
    leader = deployment.fleet.leader()
    killer = threading.Timer(0.3, leader.kill)
    outcomes: dict[str, list[str]] = {}
    places = ["first", "second", "map"]
    killer.start()
    while killer.is_alive() or len(outcomes) < 20:
        number = f"r13-{len(outcomes)}"
        try:
            book(deployment, number, places, timeout=20.0)
            outcomes[number] = places
        except TransactionAborted:
            outcomes[number] = NOWHERE
    killer.join()
    deployment.await_ends(outcomes, Bounds.told)
    assert places in outcomes.values()
    deployment.fleet.restart(leader.name)


def test_the_quorum_is_lost_before_the_decision(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """Prepared participants wait. When the quorum is back, the transfer has one outcome everywhere."""
    victims = sorted(deployment.fleet.members)[:2]

    def outage(_: bytes) -> None:
        assert len(deployment.prepared()) == 2
        for name in victims:
            deployment.fleet.members[name].kill()

    before_the_decision(monkeypatch, outage)
    outcome = "committed"
    try:
        book(deployment, "r14", ["first", "second", "vault"], timeout=TIMEOUT_SECONDS)
    except CoordError as error:
        outcome = type(error).__name__
    # Without a quorum nothing is decided, and prepared branches wait.
    assert outcome == "TransactionOutcomeUnknown"
    assert len(deployment.prepared()) == 2
    for name in victims:
        deployment.fleet.restart(name, wait=False)
    for name in victims:
        deployment.fleet.members[name].reply()
    deployment.until(lambda: not deployment.prepared() and not deployment.pending(), Bounds.told + Bounds.decided)
    found = deployment.found("r14")
    assert found in (NOWHERE, ["first", "second", "vault"])
    deployment.await_end("r14", found, Bounds.decided)


# -- the application


def test_messages_come_again_in_another_order(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """All messages to a service are sent again, backwards, after the transaction's end. Nothing happens."""
    sent: list[Request] = []
    original = RemoteParticipant._step

    def noted(self: RemoteParticipant, *args: Any, **kwargs: Any) -> Request:
        sent.append(original(self, *args, **kwargs))
        return sent[-1]

    monkeypatch.setattr(RemoteParticipant, "_step", noted)
    book(deployment, "r17-committed", EVERYWHERE)
    with pytest.raises(ZeroDivisionError), deployment.cluster.transaction(timeout=30):
        deployment.cluster.service("vault").book("r17-aborted", 1)
        raise ZeroDivisionError
    monkeypatch.undo()
    deployment.await_end("r17-committed", EVERYWHERE, Bounds.told)
    sent = list({step.body: step for step in sent}.values())  # a step is repeated if its answer is late
    calls = [decode_service_call(step.body) for step in sent]
    begun = {call.gtid for call in calls if call.verb == Verb.CALL}  # recovery may still be finishing earlier ones
    sent = [step for step, call in zip(sent, calls, strict=True) if call.gtid in begun]
    assert len(sent) == 5  # CALL, PREPARE, COMMIT; CALL, ABORT

    def again(step: Request) -> OpGen[int]:
        late = Request(step.kind, step.body, monotonic_ms() + 10_000, target=step.target)
        return decode_service_reply((yield late)).status

    told = [deployment.cluster._node.run(again(step)) for step in [*reversed(sent), *sent]]
    answers = [Status.ENDED, Status.ENDED, Status.ENDED, Status.ENDED, Status.REFUSED]  # the first call of all
    assert told == [*answers, *reversed(answers)]
    deployment.await_end("r17-committed", EVERYWHERE, Bounds.told)
    deployment.await_end("r17-aborted", NOWHERE, Bounds.told)


def test_an_ignored_error_is_a_vote_of_no(deployment: Deployment) -> None:
    """The application caught the error and went on."""
    initiator = deployment.transfer("r19", does="ignore-error")
    assert initiator.said() == "aborted vote-no"
    deployment.await_end("r19", NOWHERE, Bounds.told)
    deployment.rest(initiator)


def test_a_forked_child_is_not_in_the_transaction(deployment: Deployment) -> None:
    """All its calls are refused. Its end does not end the parent's transaction, which commits."""
    initiator = deployment.transfer("r20", does="fork")
    assert initiator.said() == "committed"
    deployment.await_end("r20", EVERYWHERE, Bounds.told)
    deployment.rest(initiator)


def test_clocks_jump(deployment: Deployment) -> None:
    """No wall clock aborts a transaction: not one, and not a quorum of them, which moves the date."""
    initiator = deployment.transfer("r21-one", pause="before-decide")
    assert initiator.said() == "waiting"
    deployment.fleet.leader().do("jump", ms=3_600_000)
    initiator.go_on()
    assert initiator.said() == "committed"
    deployment.await_end("r21-one", EVERYWHERE, Bounds.told)
    deployment.rest(initiator)
    initiator = deployment.transfer("r21-all", pause="before-decide")
    assert initiator.said() == "waiting"
    for member in deployment.fleet.members.values():
        member.do("jump", ms=3_600_000)
    deployment.until(lambda: deployment.date_ms() > wall_ms() + 3_000_000, Bounds.answer)
    initiator.go_on()
    assert initiator.said() == "committed"
    deployment.await_end("r21-all", EVERYWHERE, Bounds.told)
    for member in deployment.fleet.members.values():
        member.do("jump", ms=-3_600_000)
    deployment.rest(initiator)
    initiator = deployment.transfer("r21-back")
    assert initiator.said() == "committed"
    deployment.await_end("r21-back", EVERYWHERE, Bounds.told)
