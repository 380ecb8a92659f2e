"""
Test the failures listed in the failure table in docs/internals/transaction-protocol.md, using real processes.

In these tests, an initiator process transfers money between several stores: a service, two PostgreSQL databases and a
replicated map. Some tests also use MariaDB. The cluster has three members. The test process registers the databases
too, so that it can recover abandoned branches.

Each test ends with the same checks. The transfer must be recorded in all of its stores or in none, and no branch may
remain in doubt. Recovery must finish within the documented time. Earlier transfers must be unchanged, and their debits
and credits must balance.

=========================================================  ===================================================
Failure                                                    Test
=========================================================  ===================================================
The initiator dies before any branch is prepared           test_initiator_dies_before_any_prepare
The initiator dies after a vote but before DECIDE          test_initiator_dies_after_the_first_prepare
                                                           test_initiator_dies_before_the_decision
The initiator stalls, so recovery aborts the transaction   test_a_stopped_initiator_is_aborted
The initiator dies after DECIDE                            test_initiator_dies_after_the_decision
A participant dies before voting                           test_service_dies_before_its_vote
A participant prepares, but dies before voting             test_service_dies_between_preparing_and_voting
                                                           test_database_server_dies_before_its_vote_arrives
                                                           test_database_of_a_service_dies_during_prepare
A participant dies after voting                            test_database_server_dies_after_its_vote
A participant dies after voting and stays down             test_service_dies_after_its_vote_and_stays_down
A participant commits, but dies before replying            test_service_dies_after_it_has_finished
An administrator resolves a prepared branch manually       test_an_administrator_rolls_back_a_committed_branch
                                                           test_an_administrator_commits_an_aborted_branch
The leader dies before DECIDE is committed                 test_leader_dies_with_a_decision[proposed]
The leader commits DECIDE, but dies before replying        test_leader_dies_with_a_decision[committed]
The leader dies at an arbitrary moment                     test_leader_dies_at_any_moment
The cluster temporarily loses its quorum                   test_the_quorum_is_lost_before_the_decision
A database server dies during a one-phase commit           test_server_dies_during_a_one_phase_commit
A clock jumps                                              test_clock_jumps_do_not_abort_a_transaction
Messages are delayed, duplicated or reordered              test_replayed_and_reordered_messages_have_no_effect
The application ignores an SQL error                       test_an_ignored_sql_error_aborts_the_transaction
The process forks during a transaction                     test_a_forked_child_is_not_in_the_transaction
=========================================================  ===================================================

Lost replies and broken connections are tested in test_partitions.py. For a database that is restored from a backup, see
`test_evidence_from_before_a_restore_is_not_trusted` in test_postgresql.py. To test with random crashes and network
partitions, run `make bank`.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest

from coordlib.api.transactions.recovery import agent
from coordlib.databases.mariadb.branch import MariaDBBranch
from coordlib.databases.mariadb.resource import MariaDB
from coordlib.databases.postgresql.resource import PostgreSQLBranch
from coordlib.errors import CoordError, HeuristicOutcome, TransactionAborted, TransactionOutcomeUnknown
from coordlib.machine.transactions import Transactions
from coordlib.node.loop import monotonic_ms, wall_ms
from coordlib.operations.request import OpGen, Request
from coordlib.testing.databases import MariaDBServer, PostgreSQLServer
from coordlib.txn import commit
from coordlib.txn.branches import Finish, ResourceBusy
from coordlib.txn.remote_participant import RemoteParticipant
from coordlib.txn.service import Status, Verb, decode_service_call, decode_service_reply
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
    """Run a bank transfer between the stores in `places`, with the test process as the initiator."""
    deployment.wait_until_ready()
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
    """The databases roll back when the initiator's connections close. The service rolls back at the timeout."""
    deployment.transfer("r1", crash="before-prepare", timeout=TIMEOUT_SECONDS).wait_for_crash()
    deployment.await_end("r1", NOWHERE, TIMEOUT_SECONDS + Bounds.poll + Bounds.answer)


def test_initiator_dies_after_the_first_prepare(deployment: Deployment) -> None:
    deployment.transfer("r2", crash="after-first-prepare").wait_for_crash()
    deployment.await_end("r2", NOWHERE, Bounds.undecided)


@pytest.mark.parametrize("places", BOTH)
def test_initiator_dies_before_the_decision(deployment: Deployment, places: list[str]) -> None:
    """All participants roll back once the initiator's session expires, long before the transaction's timeout."""
    number = f"r2-{places[1]}"
    initiator = deployment.transfer(number, places, pause="before-decide")
    assert initiator.read_line() == "waiting"
    # Count the branches first, because the members notice the exit at once, and recovery may then begin.
    assert len(deployment.prepared()) == 2
    initiator.kill()
    deployment.await_end(number, NOWHERE, Bounds.undecided)


def test_a_stopped_initiator_is_aborted(deployment: Deployment) -> None:
    """Recovery aborts the transaction while the initiator is paused, and the initiator finds out when it resumes."""
    initiator = deployment.transfer("r3", WITH_MARIADB, pause="before-decide", timeout=TIMEOUT_SECONDS)
    assert initiator.read_line() == "waiting"
    initiator.signal(signal.SIGSTOP)
    try:
        # MariaDB ends an idle session, and with it the branch's lock, at the transaction's timeout.
        deployment.await_end("r3", NOWHERE, TIMEOUT_SECONDS + Bounds.undecided)
    finally:
        initiator.signal(signal.SIGCONT)
    initiator.resume()
    assert initiator.read_line() == "aborted deadline"
    deployment.await_end("r3", NOWHERE, Bounds.redelivery)
    deployment.release(initiator)


@pytest.mark.parametrize("places", BOTH)
def test_initiator_dies_after_the_decision(deployment: Deployment, places: list[str]) -> None:
    """
    Every branch must commit without the initiator's help.

    The service asks the cluster for the outcome. Recovery, which runs in the test process, commits the branches in the
    databases.
    """
    deployment.transfer(f"r5-{places[1]}", places, crash="after-decide").wait_for_crash()
    deployment.await_end(f"r5-{places[1]}", places, Bounds.decided)


# -- the service


def test_service_dies_before_its_vote(deployment: Deployment) -> None:
    host = deployment.host("host-called")
    initiator = deployment.transfer("r6", timeout=TIMEOUT_SECONDS)
    host.wait_for_crash()
    assert initiator.read_line().split()[0] in ("ServiceUnreachable", "aborted")
    deployment.await_end("r6", NOWHERE, Bounds.redelivery)
    deployment.release(initiator)


def test_service_dies_between_preparing_and_voting(deployment: Deployment) -> None:
    """The transaction aborts. After restarting, the service asks for the outcome and rolls back its prepared branch."""
    host = deployment.host("host-prepared")
    initiator = deployment.transfer("r7", timeout=TIMEOUT_SECONDS)
    host.wait_for_crash()
    assert initiator.read_line() == "aborted vote-no"
    deployment.host()
    deployment.await_end("r7", NOWHERE, Bounds.decided)
    deployment.release(initiator)


def test_service_dies_after_its_vote_and_stays_down(deployment: Deployment) -> None:
    """The other participants commit, and the service's branch stays pending until the service restarts."""
    host = deployment.host("host-before-commit")
    initiator = deployment.transfer("r8")
    host.wait_for_crash()
    assert initiator.read_line() == "committed"
    deployment.until(lambda: not deployment.prepared(), Bounds.decided)
    assert deployment.found("r8") == ["first", "second", "map"]
    assert len(deployment.pending()) == 1
    deployment.host()
    deployment.await_end("r8", EVERYWHERE, Bounds.decided)
    deployment.release(initiator)


def test_service_dies_after_it_has_finished(deployment: Deployment) -> None:
    """
    The service commits its branch but dies before replying.

    Once the service restarts, the cluster must learn that the branch has committed.
    """
    host = deployment.host("host-finished")
    initiator = deployment.transfer("r9")
    host.wait_for_crash()
    assert initiator.read_line() == "committed"
    deployment.host()
    deployment.await_end("r9", EVERYWHERE, Bounds.redelivery + 2 * agent.SEARCH_EVERY_MS / 1000)
    deployment.release(initiator)


# -- database servers


def inject_once(
    monkeypatch: pytest.MonkeyPatch, branches: list[tuple[type, str]], fault: Any, *, is_after: bool
) -> list[str]:
    """
    Inject a single fault into the first call to any of the methods in `branches`.

    `fault(branch)` runs after the method if `is_after` is true, and before it otherwise. Return an empty list, to which
    the name of the branch's resource is appended when the fault occurs.
    """
    lock, affected = threading.Lock(), list[str]()

    def hit(branch: Any) -> None:
        with lock:
            if not affected:
                affected.append(branch.resource.name)
                fault(branch)

    def wrap(kind: type, name: str) -> None:
        original = getattr(kind, name)

        def generator_wrapper(branch: Any) -> Any:
            if not is_after:
                hit(branch)
            result = yield from original(branch)
            if is_after:
                hit(branch)
            return result

        def plain_wrapper(branch: Any) -> Any:
            if not is_after:
                hit(branch)
            result = original(branch)
            if is_after:
                hit(branch)
            return result

        monkeypatch.setattr(kind, name, generator_wrapper if name.endswith("_gen") else plain_wrapper)

    for kind, name in branches:
        wrap(kind, name)
    return affected


def test_database_server_dies_before_its_vote_arrives(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The transaction aborts, and the branch, which is still prepared after the server restarts, is rolled back."""
    server = deployment.databases["first"].server
    prepared_names: list[str] = []

    def fault(branch: Any) -> None:
        prepared_names.extend(deployment.databases[branch.resource.name].prepared())
        server.kill()
        raise psycopg.OperationalError("the reply was lost")

    inject_once(monkeypatch, [(PostgreSQLBranch, "_prepare_gen")], fault, is_after=True)
    with pytest.raises(TransactionAborted) as caught:
        book(deployment, "r7-server", EVERYWHERE)
    assert caught.value.reason == "vote-no"
    assert len(prepared_names) == 1
    server.start()
    deployment.await_end("r7-server", NOWHERE, Bounds.redelivery)


def test_database_of_a_service_dies_during_prepare(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service votes no but cannot roll back. Its branch must not wait for the initiator, which is still alive."""
    cluster, database = deployment.cluster, deployment.databases["first"]

    @cluster.participant("teller")
    class Teller:
        def book(self) -> None:
            connection = cluster.current_transaction().enlist(deployment.resources["first"])
            connection.execute("INSERT INTO transfers VALUES ('r7-teller', 1)")

    def fault(branch: Any) -> None:
        database.server.kill()
        raise psycopg.OperationalError("the reply was lost")

    deployment.wait_until_ready()
    cluster.host_services()
    inject_once(monkeypatch, [(PostgreSQLBranch, "_prepare_gen")], fault, is_after=True)
    with pytest.raises(TransactionAborted, match="the reply was lost"), cluster.transaction():
        cluster.service("teller").book()
        cluster.map("transfers")["r7-teller"] = -1
    database.server.start()
    deployment.await_end("r7-teller", NOWHERE, Bounds.redelivery)


@pytest.mark.parametrize("other", ["second", "third"])
def test_database_server_dies_after_its_vote(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    """The transaction succeeds, and the prepared branch is committed once the server has restarted."""
    number, places = f"r18-{other}", ["first", other, "map"]
    kind, name = (PostgreSQLBranch, "_commit_gen") if other == "second" else (MariaDBBranch, "commit")
    server = deployment.databases[other].server
    affected = inject_once(monkeypatch, [(kind, name)], lambda branch: server.kill(), is_after=False)
    book(deployment, number, places)
    assert affected
    server.start()
    deployment.await_end(number, places, Bounds.redelivery)


def test_server_dies_during_a_one_phase_commit(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller cannot know whether the server received the COMMIT, so it gets `TransactionOutcomeUnknown`."""
    server = deployment.databases["first"].server
    kind = (PostgreSQLBranch, "_commit_unprepared_gen")
    inject_once(monkeypatch, [kind], lambda branch: server.restart(), is_after=False)
    with pytest.raises(TransactionOutcomeUnknown):
        book(deployment, "r15-server", ["first"])
    deployment.await_end("r15-server", NOWHERE, Bounds.redelivery)


# -- administrators


def before_the_decision(monkeypatch: pytest.MonkeyPatch, act: Callable[[bytes], object]) -> None:
    """Make this process call `act(gtid)` when all participants have prepared, just before DECIDE."""
    original = commit._decide_body

    def decide(tx: TransactionRecord, gtid: bytes) -> bytes:
        act(tx.gtid)
        return original(tx, gtid)

    monkeypatch.setattr(commit, "_decide_body", decide)


def roll_back_by_hand(deployment: Deployment, branches: list[MariaDBBranch]) -> None:
    """
    Roll back a prepared MariaDB branch, as an administrator would.

    No other session can end the branch while its connection is open, and MariaDB may falsely report success while that
    connection is closing. This function therefore closes the connection and retries until the rollback is confirmed.
    """
    (branch,) = branches
    branch.connection._force_close()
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
    """Manual intervention can break atomicity, so coordlib must detect it and raise `HeuristicOutcome`."""
    number = f"broken-{other}"
    branches: list[MariaDBBranch] = []
    begin = MariaDB.begin

    def recording(*args: Any) -> MariaDBBranch:
        branches.append(begin(*args))
        return branches[-1]

    monkeypatch.setattr(MariaDB, "begin", recording)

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
    deployment.await_end(number, ["first"], Bounds.redelivery)


def test_an_administrator_commits_an_aborted_branch(deployment: Deployment, monkeypatch: pytest.MonkeyPatch) -> None:
    """The transfer is committed in only one of the two databases, so the caller must get a `HeuristicOutcome`."""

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
    deployment.await_end("broken-first", ["first"], Bounds.redelivery)


# -- the cluster


@pytest.mark.parametrize("moment", ["proposed", "committed"])
def test_leader_dies_with_a_decision(deployment: Deployment, moment: str) -> None:
    """
    The leader dies either before replicating the decision, or after committing it but before replying. In both cases
    the initiator resends the request to the next leader, and the transaction commits.
    """
    number = f"r12-{moment}"
    initiator = deployment.transfer(number, pause="before-decide")
    assert initiator.read_line() == "waiting"
    deployment.wait_until_ready()
    leader = deployment.fleet.leader()
    leader.do("arm", moment=moment)
    initiator.resume()
    assert initiator.read_line() == "committed"
    assert leader.kill() == -signal.SIGKILL  # the leader has already killed itself
    (last,) = [line for line in deployment.fleet.logs()[leader.name].splitlines() if line.startswith("died:")]
    index, committed = (int(word.strip(",")) for word in (last.split()[4], last.split()[6]))
    assert f"decision {moment}" in last
    assert (committed >= index) == (moment == "committed")
    deployment.await_end(number, EVERYWHERE, Bounds.redelivery)
    deployment.fleet.restart(leader.name)
    deployment.release(initiator)


def test_leader_dies_at_any_moment(deployment: Deployment) -> None:
    """The leader is killed during a series of transfers. Each must be atomic and match the outcome its caller saw."""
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
    deployment.await_ends(outcomes, Bounds.redelivery)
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
    deployment.until(lambda: not deployment.prepared() and not deployment.pending(), Bounds.redelivery + Bounds.decided)
    found = deployment.found("r14")
    assert found in (NOWHERE, ["first", "second", "vault"])
    deployment.await_end("r14", found, Bounds.decided)


# -- the application


def test_replayed_and_reordered_messages_have_no_effect(
    deployment: Deployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[Request] = []
    original = RemoteParticipant._build_request

    def recording(self: RemoteParticipant, *args: Any, **kwargs: Any) -> Request:
        sent.append(original(self, *args, **kwargs))
        return sent[-1]

    monkeypatch.setattr(RemoteParticipant, "_build_request", recording)
    book(deployment, "r17-committed", EVERYWHERE)
    with pytest.raises(ZeroDivisionError), deployment.cluster.transaction():
        deployment.cluster.service("vault").book("r17-aborted", 1)
        raise ZeroDivisionError
    monkeypatch.undo()
    deployment.await_end("r17-committed", EVERYWHERE, Bounds.redelivery)
    sent = list({step.body: step for step in sent}.values())  # a step is repeated if its answer is late
    calls = [decode_service_call(step.body) for step in sent]
    begun = {call.gtid for call in calls if call.verb == Verb.CALL}  # recovery may still be finishing earlier ones
    sent = [step for step, call in zip(sent, calls, strict=True) if call.gtid in begun]
    assert len(sent) == 5  # CALL, PREPARE, COMMIT; CALL, ABORT

    def again(step: Request) -> OpGen[int]:
        late = Request(step.kind, step.body, monotonic_ms() + 10_000, target=step.target)
        return decode_service_reply((yield late)).status

    replies = [deployment.cluster._node.run(again(step)) for step in [*reversed(sent), *sent]]
    # Only the very first call is refused.
    answers = [Status.ENDED, Status.ENDED, Status.ENDED, Status.ENDED, Status.REFUSED]
    assert replies == [*answers, *reversed(answers)]
    deployment.await_end("r17-committed", EVERYWHERE, Bounds.redelivery)
    deployment.await_end("r17-aborted", NOWHERE, Bounds.redelivery)


def test_an_ignored_sql_error_aborts_the_transaction(deployment: Deployment) -> None:
    initiator = deployment.transfer("r19", action="ignore-error")
    assert initiator.read_line() == "aborted vote-no"
    deployment.await_end("r19", NOWHERE, Bounds.redelivery)
    deployment.release(initiator)


def test_a_forked_child_is_not_in_the_transaction(deployment: Deployment) -> None:
    """The child's calls are refused, and its exit does not disturb the parent's transaction."""
    initiator = deployment.transfer("r20", action="fork")
    assert initiator.read_line() == "committed"
    deployment.await_end("r20", EVERYWHERE, Bounds.redelivery)
    deployment.release(initiator)


def test_clock_jumps_do_not_abort_a_transaction(deployment: Deployment) -> None:
    initiator = deployment.transfer("r21-one", pause="before-decide")
    assert initiator.read_line() == "waiting"
    # First, only the leader's clock jumps.
    deployment.fleet.leader().do("jump", ms=3_600_000)
    initiator.resume()
    assert initiator.read_line() == "committed"
    deployment.await_end("r21-one", EVERYWHERE, Bounds.redelivery)
    deployment.release(initiator)
    initiator = deployment.transfer("r21-all", pause="before-decide")
    assert initiator.read_line() == "waiting"
    # Then all clocks jump, which also moves the cluster's timestamps.
    for member in deployment.fleet.members.values():
        member.do("jump", ms=3_600_000)
    deployment.until(lambda: deployment.date_ms() > wall_ms() + 3_000_000, Bounds.answer)
    initiator.resume()
    assert initiator.read_line() == "committed"
    deployment.await_end("r21-all", EVERYWHERE, Bounds.redelivery)
    for member in deployment.fleet.members.values():
        member.do("jump", ms=-3_600_000)
    deployment.release(initiator)
    initiator = deployment.transfer("r21-back")
    assert initiator.read_line() == "committed"
    deployment.await_end("r21-back", EVERYWHERE, Bounds.redelivery)
