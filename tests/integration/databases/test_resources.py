"""Tests that apply to both the PostgreSQL and the MariaDB resource. See also test_postgresql.py and test_mariadb.py."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import psycopg
import pytest

from coordlib.databases import pools
from coordlib.databases.base import Phase
from coordlib.errors import FlavourError, InvariantViolation, UsageError
from coordlib.txn.branches import (
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    Vote,
)
from coordlib.txn.gtid import cluster_tag
from tests.support.databases import (
    CLUSTER,
    INSERT,
    AnyDatabase,
    Clock,
    Postgres,
    branch_arguments,
    retry_while_busy,
    sql,
)


@pytest.mark.parametrize(("end", "rows"), [("commit", ["a"]), ("rollback", [])])
def test_a_prepared_branch_is_listed_and_can_be_committed_or_rolled_back_idempotently(
    db: AnyDatabase, end: str, rows: list[str]
) -> None:
    branch = db.written()
    assert branch.prepare() is Vote.YES
    assert db.rows() == []
    (found,) = db.resource.prepared()
    assert (found.gtid, found.bqual) == (branch.gtid, branch.bqual)
    for _ in range(2):
        getattr(branch, end)()
        assert db.rows() == rows


def test_a_rollback_before_the_vote_frees_the_connection_for_the_next_branch(db: AnyDatabase) -> None:
    branch = db.written()
    session = db.session_of(branch.connection)
    branch.rollback()
    assert db.rows() == []
    second = db.written("in time")
    assert db.session_of(second.connection) == session
    second.commit_one_phase()
    assert db.rows() == ["in time"]


def test_busy_or_unsuitable_connections_cannot_be_enlisted(db: AnyDatabase) -> None:
    with db.connect() as own:
        sql(own, "SELECT * FROM item")
        with pytest.raises(UsageError, match="in a transaction of its own"):
            db.enlist(own)
    with pytest.raises(FlavourError):
        db.enlist(object())
    with pytest.raises(InvariantViolation):
        db.resource.begin(*branch_arguments(db.make("another")))
    with pytest.raises(UsageError, match="autocommit"):
        type(db.resource)("orders", autocommit=True)


def test_waiting_for_a_lock_ends_at_the_timeout(db: AnyDatabase) -> None:
    """The timeout also breaks deadlocks that span databases, which no single server can detect."""
    sql(db.observer, "INSERT INTO item VALUES ('a')")
    holder = db.begin()
    sql(holder.connection, "DELETE FROM item")
    waiter = db.begin()
    # Shorten the timeout only now. If it were short from the start, a stall of the host could fail `begin`.
    if isinstance(db, Postgres):
        assert sql(waiter.connection, "SHOW statement_timeout") == [("30s",)]
        sql(waiter.connection, "SET LOCAL statement_timeout = 50")
    elif db.is_mysql:
        assert sql(waiter.connection, "SELECT @@innodb_lock_wait_timeout") == [(30,)]
        sql(waiter.connection, "SET innodb_lock_wait_timeout = 1")
    else:
        assert sql(waiter.connection, "SELECT @@max_statement_time") == [(30,)]
        sql(waiter.connection, "SET max_statement_time = 0.05")
    with pytest.raises((psycopg.errors.QueryCanceled, db.observer.OperationalError)):
        sql(waiter.connection, "DELETE FROM item")
    with pytest.raises(BranchFailed):
        waiter.prepare()
    holder.rollback()


def test_an_idle_connection_that_the_server_closed_is_replaced(db: AnyDatabase) -> None:
    branch = db.begin()
    session = db.session_of(branch.connection)
    branch.rollback()
    db.disconnect(session)
    db.written().commit_one_phase()
    assert db.rows() == ["a"]


def test_recovery_leaves_no_connection_open_in_a_resource_that_has_been_closed(db: AnyDatabase) -> None:
    opened = []

    def connect():
        opened.append(db.connect())
        return opened[-1]

    resource = db.stack.enter_context(contextlib.closing(type(db.make())("orders", connect=connect, is_durable=False)))
    resource.open(CLUSTER)
    resource.close()
    assert resource.prepared() == []
    assert [bool(each.closed if isinstance(db, Postgres) else not each.open) for each in opened] == [True]
    with db.connect() as own:  # if the application uses the resource again, it keeps its connections as before
        resource.enlist(own, *branch_arguments(resource)).rollback()
    for _ in range(2):
        resource.prepared()
    assert len(opened) == 2


def test_a_branch_that_loses_its_connection_votes_no(db: AnyDatabase) -> None:
    branch = db.written()
    db.disconnect(db.session_of(branch.connection))
    with pytest.raises(BranchFailed):
        branch.prepare()
    branch.rollback()
    assert db.rows() == []


@pytest.mark.parametrize("step", ["prepare", "commit_one_phase"])
def test_a_branch_with_an_ignored_error_votes_no(db: AnyDatabase, step: str) -> None:
    """
    Neither database reports a problem if the application ignores a failed statement and then commits.

    PostgreSQL silently rolls back the transaction, and MariaDB commits the statements that succeeded.
    """
    branch = db.written()
    for name in "ab":
        with contextlib.suppress(psycopg.Error, db.observer.IntegrityError):
            sql(branch.connection, INSERT, name)
    with pytest.raises(BranchFailed, match="a statement failed in it"):
        getattr(branch, step)()
    assert db.rows() == []
    branch.rollback()


@pytest.mark.parametrize("is_done", [True, False])
def test_a_branch_can_be_rolled_back_after_losing_its_connection_during_prepare(db: AnyDatabase, is_done: bool) -> None:
    branch = db.written()
    db.cut(branch, "prepare", is_done=is_done)
    with pytest.raises(db.observer.OperationalError):
        branch.prepare()
    assert len(db.resource.prepared()) == is_done
    retry_while_busy(branch.rollback)
    assert db.rows() == []


@pytest.mark.parametrize("is_done", [True, False])
def test_a_one_phase_commit_whose_connection_is_lost_has_an_unknown_outcome(db: AnyDatabase, is_done: bool) -> None:
    db.cut(branch := db.written(), "commit", is_done=is_done)
    with pytest.raises(BranchUnknown, match="may or may not"):
        branch.commit_one_phase()
    assert db.rows() == (["a"] if is_done else [])


@pytest.mark.parametrize("step", ["commit_one_phase", "commit"])
def test_an_error_while_cleaning_up_does_not_hide_a_commit(
    db: AnyDatabase, step: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    branch = db.written()
    if step == "commit":
        branch.prepare()
    monkeypatch.setattr(branch, "_restore_options", lambda: 1 / 0)
    with contextlib.closing(branch.connection):
        getattr(branch, step)()
    assert db.rows() == ["a"]
    assert "cleaning up after it failed" in caplog.text


@pytest.mark.parametrize("is_done", [True, False])
def test_a_commit_can_be_retried_after_losing_its_connection(db: AnyDatabase, is_done: bool) -> None:
    branch = db.written()
    branch.prepare()
    db.cut(branch, "commit", is_done=is_done)
    with pytest.raises(db.observer.OperationalError):
        branch.commit()
    retry_while_busy(branch.commit)
    assert db.rows() == ["a"]


def test_a_prepared_branch_survives_a_server_crash(db: AnyDatabase) -> None:
    branch = db.written()
    assert branch.prepare() is Vote.YES
    db.restart()
    assert len(db.resource.prepared()) == 1  # over a new connection; the idle one was lost
    with pytest.raises(db.observer.OperationalError):
        branch.commit()  # on a lost connection
    retry_while_busy(branch.commit)
    assert db.rows() == ["a"]


# -- recovery


def test_another_process_finishes_the_branch_of_a_dead_one(db: AnyDatabase) -> None:
    branch = db.written()
    branch.prepare()
    branch.connection.close()
    elsewhere = db.open()
    (found,) = elsewhere.prepared()
    assert retry_while_busy(lambda: elsewhere.finish(found, True)) is Finish.DONE
    assert elsewhere.finish(found, True) is Finish.ALREADY
    assert elsewhere.finish(found, False) is Finish.HEURISTIC_COMMIT
    assert db.rows() == ["a"]
    branch.commit()  # the first process was only slow, and finds the branch committed


def test_recovery_finds_only_branches_of_its_cluster_and_resource(db: AnyDatabase) -> None:
    resources = db.resource, db.open(cluster=cluster_tag(b"other")), db.open("stock")
    branches = [db.written(str(number), resource) for number, resource in enumerate(resources)]
    for branch in branches:
        branch.prepare()
    assert [found[:2] for found in db.resource.prepared()] == [(branches[0].gtid, branches[0].bqual)]
    for branch in branches:
        branch.rollback()


@pytest.mark.parametrize(
    ("verb", "heuristic"), [("COMMIT", Finish.HEURISTIC_COMMIT), ("ROLLBACK", Finish.HEURISTIC_ROLLBACK)]
)
def test_a_branch_ended_manually_against_the_decision_is_a_heuristic_outcome(
    db: AnyDatabase, verb: str, heuristic: Finish
) -> None:
    branch = db.written()
    branch.prepare()
    (found,) = db.resource.prepared()
    db.end_by_hand(verb, branch)
    with pytest.raises(BranchHeuristic) as caught:
        branch.rollback() if verb == "COMMIT" else branch.commit()
    assert (caught.value.finish, branch.phase) == (heuristic, Phase.ENDED)
    getattr(branch, verb.lower())()
    assert db.resource.finish(found, verb == "COMMIT") is Finish.ALREADY


def test_a_connection_that_has_been_idle_for_a_minute_is_replaced(
    db: AnyDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    def session_after(seconds: float) -> int:
        clock.now += seconds
        branch = db.begin()
        session = db.session_of(branch.connection)
        branch.rollback()
        return session

    clock = Clock()
    monkeypatch.setattr(pools, "time", SimpleNamespace(monotonic=clock))
    first = session_after(0)
    assert [session_after(59), session_after(59)] == [first, first]
    assert session_after(60) != first
