"""Tests of the `PostgreSQL` transaction resource against a real server."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import psycopg
import pytest
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from coordlib import system
from coordlib.databases.base import Phase
from coordlib.databases.postgresql import psycopg_internals
from coordlib.databases.postgresql.psycopg_internals import PsycopgConnection
from coordlib.databases.postgresql.resource import PostgreSQL
from coordlib.errors import ConfigError, FlavourError, UsageError
from coordlib.txn.branches import AsyncBranch, BranchFailed, Finish, PreparedBranch, ResourceBusy, Vote
from coordlib.txn.gtid import BranchName
from tests.support.databases import INSERT, Postgres, branch_arguments, opened, retry_while_busy, sql


def _one(connection: psycopg.Connection[Any], text: str, *parameters: object) -> Any:
    return sql(connection, text, *parameters)[0][0]


def test_an_error_in_a_savepoint_does_not_abort(postgres: Postgres) -> None:
    """The error message for a failed statement recommends using a savepoint, so that advice must work."""
    branch = postgres.written()
    with pytest.raises(psycopg.errors.UniqueViolation), branch.connection.transaction():
        branch.connection.execute("INSERT INTO item VALUES ('a')")
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert postgres.rows() == ["a"]


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK"])
@pytest.mark.parametrize("writes_again", [True, False])
def test_a_transaction_that_the_application_ended_votes_no(
    postgres: Postgres, statement: str, writes_again: bool
) -> None:
    """
    coordlib cannot stop the application from executing a raw COMMIT or ROLLBACK statement.

    The branch must then fail to prepare, even if the application has since begun a new transaction on that connection.
    """
    branch = postgres.written()
    branch.connection.execute(statement)
    if writes_again:
        branch.connection.execute("INSERT INTO item VALUES ('b')")
    with pytest.raises(BranchFailed, match=r"ended the transaction itself.* committed stays.* [Ll]eave COMMIT"):
        branch.prepare()
    assert postgres.rows() == (["a"] if statement == "COMMIT" else [])


def test_the_drivers_commit_and_rollback_are_refused_without_harming_the_branch(postgres: Postgres) -> None:
    branch = postgres.written()
    for end in (branch.connection.commit, branch.connection.rollback):
        with pytest.raises(psycopg.ProgrammingError):
            end()
    branch.commit_one_phase()
    assert postgres.rows() == ["a"]


def test_a_branch_leaves_the_choice_of_the_isolation_level_to_the_application(postgres: Postgres) -> None:
    branch = postgres.begin()
    connection, session = branch.connection, branch.connection.pgconn
    connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    assert connection.execute("SHOW transaction_isolation").fetchone() == ("serializable",)
    assert connection.execute("SHOW statement_timeout").fetchone() != ("0",)
    connection.execute("INSERT INTO item VALUES ('a')")
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert postgres.rows() == ["a"]
    again = postgres.begin()
    assert again.connection.pgconn is session  # the connection was returned to the pool
    again.rollback()


def test_an_error_in_the_snapshot_check_is_not_mistaken_for_a_snapshot(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute = PsycopgConnection.execute

    def fail_the_check(connection: PsycopgConnection, text: str) -> Any:
        return execute(connection, "SELECT 1 / 0" if text.endswith("DEFERRABLE") else text)

    branch = postgres.begin()
    sql(branch.connection, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    monkeypatch.setattr(PsycopgConnection, "execute", fail_the_check)
    with pytest.raises(psycopg.errors.DivisionByZero):
        branch.has_snapshot()
    with pytest.raises(BranchFailed, match="rolled back"):
        branch.prepare()


def test_temporary_tables_cannot_be_prepared(postgres: Postgres) -> None:
    branch = postgres.written()
    branch.connection.execute("CREATE TEMPORARY TABLE scratch (i int)")
    with pytest.raises(BranchFailed, match="temporary objects"):
        branch.prepare()
    assert postgres.rows() == []


def test_a_serialization_failure_is_a_conflict_but_a_constraint_violation_is_not(postgres: Postgres) -> None:
    assert not postgres.resource.is_conflict(psycopg.errors.UniqueViolation("x"))
    assert not postgres.resource.is_conflict(ValueError("x"))
    assert not postgres.resource.is_conflict(BranchFailed("x"))
    failed = BranchFailed("x")
    failed.__cause__ = psycopg.errors.SerializationFailure("could not serialize")
    assert postgres.resource.is_conflict(failed)


def test_write_skew_between_serializable_branches_fails_one_vote_with_a_conflict(postgres: Postgres) -> None:
    postgres.observer.execute("INSERT INTO item VALUES ('a'), ('b')")
    branches = [postgres.begin(), postgres.begin()]
    for branch in branches:
        branch.connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        assert branch.connection.execute("SELECT count(*) FROM item").fetchone() == (2,)
    for branch, name in zip(branches, "ab", strict=True):
        branch.connection.execute("DELETE FROM item WHERE name = %s", (name,))
    assert branches[0].prepare() is Vote.YES
    with pytest.raises(BranchFailed) as failed:
        branches[1].prepare()
    assert postgres.resource.is_conflict(failed.value)
    branches[0].commit()


def test_the_statement_timeout_is_only_shortened_and_then_restored(postgres: Postgres) -> None:
    branch = postgres.begin()
    connection = branch.connection
    assert connection.execute("SHOW statement_timeout").fetchone() == ("30s",)
    branch.rollback()
    assert postgres.resource._with_connection(lambda idle: _one(idle.driver, "SHOW statement_timeout")) == "0"
    with postgres.connect(options="-c statement_timeout=250") as own:
        enlisted = postgres.enlist(own)
        assert own.execute("SHOW statement_timeout").fetchone() == ("250ms",)
        enlisted.rollback()


def test_a_stalled_application_loses_its_locks_at_the_timeout(postgres: Postgres) -> None:
    postgres.observer.execute("INSERT INTO item VALUES ('a')")
    branch = postgres.begin()
    branch.connection.execute("SELECT * FROM item FOR UPDATE")
    assert _one(branch.connection, "SHOW idle_in_transaction_session_timeout") == "30s"
    branch.connection.execute("SET LOCAL idle_in_transaction_session_timeout = 50")  # simulate the timeout expiring
    postgres.observer.execute("DELETE FROM item")  # waits until the lock is free
    with pytest.raises(BranchFailed):
        branch.prepare()


def test_the_applications_connection_is_returned_idle_and_with_its_settings(postgres: Postgres) -> None:
    with postgres.connect(row_factory=dict_row) as own:
        for phases in (1, 2):
            branch = postgres.enlist(own)
            own.execute(INSERT, (str(phases),))
            if phases == 1:
                branch.commit_one_phase()
            else:
                branch.prepare()
                branch.commit()
            assert own.info.transaction_status is psycopg.pq.TransactionStatus.IDLE
        assert own.row_factory is dict_row
    assert postgres.rows() == ["1", "2"]


def test_the_applications_connection_stays_open_after_a_refused_commit(postgres: Postgres) -> None:
    """A transaction that is retried after a conflict needs the same connection again."""
    with postgres.connect() as own:
        for _ in range(2):
            branch = postgres.enlist(own)
            own.execute("CREATE TABLE late (i int UNIQUE INITIALLY DEFERRED); INSERT INTO late VALUES (1), (1)")
            with pytest.raises(BranchFailed, match="duplicate key"):
                branch.commit_one_phase()
            assert own.info.transaction_status is TransactionStatus.IDLE


def test_a_connection_in_autocommit_mode_cannot_be_enlisted(postgres: Postgres) -> None:
    with pytest.raises(UsageError, match="autocommit"):
        postgres.enlist(postgres.observer)


# -- recovery


def test_recovery_ignores_other_databases_and_transactions_that_coordlib_did_not_create(postgres: Postgres) -> None:
    for gid in ("a person''s own", "1129271876_x_y", "1129271876__", "7_AAAA_BBBB"):
        with postgres.connect() as own:
            own.execute(INSERT, (gid,))
            own.execute(f"PREPARE TRANSACTION '{gid}'")
    far = postgres.begin(postgres.open(dbname="template1"))
    far.connection.execute("CREATE TABLE t (i int)")
    far.prepare()
    assert (len(postgres.prepared()), postgres.resource.prepared()) == (5, [])
    far.rollback()
    postgres.end_by_hand("ROLLBACK")


def test_a_vanished_branch_without_evidence_is_a_hazard(postgres: Postgres) -> None:
    gone = PreparedBranch(*branch_arguments(postgres.resource)[:2], "")
    assert postgres.resource.finish(gone, True) is Finish.HAZARD
    assert postgres.resource.finish(gone, False) is Finish.HAZARD


@pytest.mark.parametrize(
    ("xid", "timeline", "system", "if_commit", "if_rollback"),
    [
        # restored to a point before the transaction, whose id has not been reached again
        (1 << 40, 0, 0, Finish.HEURISTIC_ROLLBACK, Finish.ALREADY),
        # restored onto a new timeline, where another transaction may have the same id
        (0, 1, 0, Finish.UNVERIFIED, Finish.UNVERIFIED),
    ],
)
def test_evidence_from_before_a_restore_is_not_trusted(
    postgres: Postgres, xid: int, timeline: int, system: int, if_commit: Finish, if_rollback: Finish
) -> None:
    """Recovery looks up a branch's outcome by its PostgreSQL transaction id, which a restored server may reuse."""
    branch = postgres.written()
    branch.prepare()
    branch.commit()
    name = BranchName.unpack(branch.bqual)
    assert name is not None
    number, its_system, its_timeline = (
        int.from_bytes(name.evidence[a:b], "big") for a, b in ((0, 8), (8, 12), (12, 16))
    )
    evidence = b"".join(
        (
            (number + xid).to_bytes(8, "big"),
            (its_system ^ system).to_bytes(4, "big"),
            (its_timeline + timeline).to_bytes(4, "big"),
        )
    )
    restored_branch = PreparedBranch(branch.gtid, name._replace(evidence=evidence).pack(), "")
    assert postgres.resource.finish(restored_branch, True) is if_commit
    assert postgres.resource.finish(restored_branch, False) is if_rollback


def test_a_branch_that_is_still_being_prepared_is_busy(postgres: Postgres) -> None:
    """A branch is missing from `pg_prepared_xacts` until PREPARE completes, but recovery must not assume it ended."""
    branch = postgres.written()
    xid = _one(branch.connection, "SELECT pg_current_xact_id()::text")
    done = postgres.written("b")
    done.prepare()
    done.commit()
    name = BranchName.unpack(done.bqual)
    assert name is not None
    running = name._replace(evidence=int(xid).to_bytes(8, "big") + name.evidence[8:]).pack()
    with pytest.raises(ResourceBusy):
        postgres.resource.finish(PreparedBranch(branch.gtid, running, ""), True)
    branch.rollback()


# -- failures


def test_a_reused_transaction_id_is_not_mistaken_for_a_branch_whose_prepare_was_lost(postgres: Postgres) -> None:
    """
    After a crash, PostgreSQL may reuse a branch's transaction id if the id was never written to disk.

    When another transaction commits with that id, coordlib must not conclude that the branch has committed.
    """
    branch = postgres.written()
    postgres.cut(branch, "prepare", is_done=False)
    with pytest.raises(psycopg.OperationalError):
        branch.prepare()
    stranger = postgres.written("stranger")
    stranger.prepare()
    stranger.commit()
    branch.bqual = stranger.bqual  # the bqual contains the transaction id
    branch.rollback()
    assert postgres.rows() == ["stranger"]


def test_a_statement_that_fails_just_before_prepare_fails_the_vote(postgres: Postgres) -> None:
    """In a failed transaction, PostgreSQL's PREPARE rolls back without reporting an error."""
    connection = PsycopgConnection((branch := postgres.written()).connection)
    execute = connection.execute

    def failing_first(text: str) -> Any:
        if "PREPARE" in text:
            with pytest.raises(psycopg.errors.DivisionByZero):
                branch.connection.execute("SELECT 1 / 0")
        return execute(text)

    branch._connection.execute = failing_first
    with pytest.raises(BranchFailed, match="refused to prepare"):
        branch.prepare()


@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_leaves_a_connection_in_a_known_state(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, times: int
) -> None:
    """The first Ctrl-C cancels the statement and waits for it to stop. A second one closes the connection."""
    wait, left = psycopg_internals._wait, [times]

    def interrupted(*arguments: Any) -> None:
        if left[0]:
            # PostgreSQL ignores a cancel request that arrives before the statement does.
            while left[0] == times and _one(postgres.observer, state, session) != "active":
                pass
            left[0] -= 1
            raise KeyboardInterrupt
        wait(*arguments)

    branch = postgres.begin()
    state, session = "SELECT state FROM pg_stat_activity WHERE pid = %s", branch.connection.info.backend_pid
    monkeypatch.setattr(psycopg_internals, "_wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        branch.resource.run(PsycopgConnection(branch.connection).execute("SELECT pg_sleep(600)"))
    status = branch.connection.info.transaction_status
    assert status is (TransactionStatus.INERROR if times == 1 else TransactionStatus.UNKNOWN)
    assert branch.connection.closed == (times == 2)
    with pytest.raises(BranchFailed):
        branch.prepare()


def test_ctrl_c_is_raised_although_the_connection_is_lost_after_it(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection error must not mask the KeyboardInterrupt, or coordlib would retry a commit and ignore Ctrl-C."""
    branch, wait = postgres.begin(), psycopg_internals._wait

    def interrupted(file: int, *_: object) -> None:
        monkeypatch.setattr(psycopg_internals, "_wait", wait)
        with system.duplicate_socket(file) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
        raise KeyboardInterrupt

    monkeypatch.setattr(psycopg_internals, "_wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        branch.resource.run(PsycopgConnection(branch.connection).execute("SELECT pg_sleep(600)"))
    assert branch.connection.closed
    branch.rollback()


def test_a_commit_whose_answer_was_not_read_is_repeated(postgres: Postgres) -> None:
    """After an interrupt between sending COMMIT and reading the reply, the branch must commit on a new connection."""
    branch = postgres.written()
    branch.prepare()
    stages = branch.commit_stages()
    assert stages is not None
    next(stages)
    with pytest.raises(KeyboardInterrupt):
        stages.throw(KeyboardInterrupt)
    assert branch.commit_stages() is None
    retry_while_busy(branch.commit)
    assert postgres.rows() == ["a"]


def test_an_interrupt_while_a_branch_begins_closes_its_connection(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    A connection must not be left open with a half-started transaction.

    A pooled connection would leak. On the application's own connection, psycopg would refuse to roll back.
    """

    def interrupted(*_: object) -> Any:
        raise interrupt
        yield

    branch = postgres.begin()
    kept = branch.connection
    branch.rollback()
    monkeypatch.setattr(PsycopgConnection, "begin", interrupted)
    interrupt: BaseException = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        postgres.begin()
    assert kept.closed
    with postgres.connect() as own:
        with pytest.raises(KeyboardInterrupt):
            postgres.enlist(own)
        assert own.closed
    monkeypatch.undo()

    async def work() -> None:
        branch = await postgres.abegin()
        await branch.arollback()
        monkeypatch.setattr(PsycopgConnection, "begin", interrupted)
        with pytest.raises(asyncio.CancelledError):
            await postgres.abegin()
        assert branch.connection.closed

    interrupt = asyncio.CancelledError()
    asyncio.run(work())


def test_a_branch_votes_no_when_max_prepared_transactions_is_reached(postgres: Postgres) -> None:
    branches = []
    limit = _one(postgres.observer, "SHOW max_prepared_transactions")
    resource = postgres.open(connections_max=int(limit) + 1)
    with pytest.raises(BranchFailed, match="maximum number of prepared transactions"):
        for number in range(int(limit) + 1):
            branch = postgres.written(str(number), resource)
            branches.append(branch)
            branch.prepare()
    for branch in branches:
        branch.rollback()


def test_concurrent_attempts_to_finish_a_branch_commit_it_exactly_once(postgres: Postgres) -> None:
    for number in range(5):
        branch = postgres.written(str(number))
        branch.prepare()
        (found,) = postgres.resource.prepared()
        results: list[object] = []

        def finish(found: PreparedBranch = found, results: list[object] = results) -> None:
            try:
                results.append(postgres.resource.finish(found, True))
            except ResourceBusy as busy:
                results.append(busy)

        threads = [threading.Thread(target=finish) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert results.count(Finish.DONE) == 1
        branch.commit()
        assert all(h in (Finish.DONE, Finish.ALREADY) or isinstance(h, ResourceBusy) for h in results)
    assert len(postgres.rows()) == 5


# -- checks on first use


def test_a_server_without_fsync_is_refused(postgres: Postgres) -> None:
    resource = opened(PostgreSQL("orders", postgres.conninfo))
    with pytest.raises(ConfigError, match="fsync = off"):
        resource.begin(*branch_arguments(resource))


def rewrite_statements(monkeypatch: pytest.MonkeyPatch, old: str, new: str) -> None:
    """Replace `old` with `new` in the statements that coordlib sends, to imitate a server in another state."""
    execute = PsycopgConnection.execute
    monkeypatch.setattr(PsycopgConnection, "execute", lambda self, text: execute(self, text.replace(old, new)))


@pytest.mark.parametrize(
    ("expression", "value", "message"),
    [
        ("current_setting('server_version_num')", "'120019'", "is PostgreSQL 12: 13 or later"),
        ("pg_is_in_recovery()", "true", "is a standby: connect to the primary"),
    ],
)
def test_an_old_server_or_a_standby_is_refused(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, expression: str, value: str, message: str
) -> None:
    rewrite_statements(monkeypatch, expression, value)
    with pytest.raises(ConfigError, match=message):
        postgres.begin()


def test_a_branch_that_another_session_is_finishing_is_busy(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    branch = postgres.written()
    branch.prepare()
    (found,) = postgres.resource.prepared()
    rewrite_statements(monkeypatch, "COMMIT PREPARED", "DO $$ BEGIN RAISE 'is busy' USING ERRCODE = '55000'; END $$ --")
    with pytest.raises(ResourceBusy, match="is busy"):
        postgres.resource.finish(found, True)
    monkeypatch.undo()
    branch.commit()
    assert postgres.rows() == ["a"]


def test_a_failure_to_look_up_a_finished_branch_is_not_taken_for_a_rollback(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    branch = postgres.written()
    branch.prepare()
    (found,) = postgres.resource.prepared()
    branch.commit()
    rewrite_statements(monkeypatch, "pg_xact_status", "1 / 0, pg_xact_status")
    with pytest.raises(psycopg.errors.DivisionByZero):
        postgres.resource.finish(found, True)
    monkeypatch.undo()
    assert postgres.resource.finish(found, True) is Finish.ALREADY


def test_a_function_that_becomes_unavailable_fails_only_one_branch(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    branch = postgres.written()
    rewrite_statements(monkeypatch, "pg_walfile_name", "missing_function")
    with pytest.raises(BranchFailed, match="missing_function"):
        branch.prepare()
    second = postgres.written("b")
    second.prepare()
    second.commit()
    assert postgres.rows() == ["b"]


@pytest.mark.parametrize("value", [0, 1.5, True])
def test_the_connection_limit_must_be_a_positive_integer(value: Any) -> None:
    with pytest.raises(ConfigError, match="connections_max must be a whole number"):
        PostgreSQL("orders", connections_max=value)


def test_a_resource_needs_a_name_and_must_be_opened_first() -> None:
    with pytest.raises(UsageError, match="not open"):
        PostgreSQL("orders").prepared()
    with pytest.raises(UsageError, match="needs a name"):
        PostgreSQL("")


def test_an_unprivileged_user_cannot_finish_another_users_branch(postgres: Postgres) -> None:
    branch = postgres.written()
    branch.prepare()
    (found,) = postgres.resource.prepared()
    postgres.observer.execute("DROP ROLE IF EXISTS clerk")
    postgres.observer.execute("CREATE ROLE clerk LOGIN")
    unprivileged = postgres.open(user="clerk")
    assert unprivileged.prepared() == [found]
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        unprivileged.finish(found, True)
    branch.rollback()
    postgres.observer.execute("DROP ROLE clerk")


# -- asynchronous branches


def test_async_branches_commit_roll_back_vote_and_reuse_connections(postgres: Postgres) -> None:
    async def scenario() -> None:
        first = await postgres.abegin()
        assert isinstance(first, AsyncBranch)
        session = first.connection.pgconn
        await first.connection.execute("INSERT INTO item VALUES ('a')")
        assert await first.aprepare() is Vote.YES
        assert [found.bqual for found in postgres.resource.prepared()] == [first.bqual]
        await first.acommit()
        await first.acommit()
        second = await postgres.abegin()
        assert second.connection.pgconn is session
        await second.connection.execute("INSERT INTO item VALUES ('b')")
        await second.acommit_one_phase()
        third = await postgres.abegin()
        await third.connection.execute("INSERT INTO item VALUES ('c')")
        assert await third.aprepare() is Vote.YES
        await third.arollback()
        fourth = await postgres.abegin()
        assert await fourth.aprepare() is Vote.READ_ONLY
        fifth = await postgres.abegin()
        with pytest.raises(psycopg.errors.UniqueViolation):
            await fifth.connection.execute("INSERT INTO item VALUES ('a')")
        with pytest.raises(BranchFailed):
            await fifth.aprepare()
        for blocking in (fifth.prepare, fifth.commit, fifth.rollback, fifth.commit_one_phase):
            with pytest.raises(FlavourError, match="await"):
                blocking()
        async with await psycopg.AsyncConnection.connect(postgres.conninfo) as own:
            enlisted = await postgres.resource.aenlist(own, *branch_arguments(postgres.resource))
            await own.execute("INSERT INTO item VALUES ('d')")
            await enlisted.aprepare()
            await enlisted.acommit()
            assert not own.closed
        with pytest.raises(FlavourError):
            await postgres.resource.aenlist(object(), *branch_arguments(postgres.resource))  # type: ignore[arg-type]

    asyncio.run(scenario())
    assert postgres.rows() == ["a", "b", "d"]


def test_an_async_branch_replaces_a_pooled_connection_that_was_lost(postgres: Postgres) -> None:
    async def main() -> None:
        for name in "ab":
            branch = await postgres.abegin()
            session = postgres.session_of(branch.connection)
            await branch.connection.execute(INSERT, [name])
            await branch.acommit_one_phase()
            postgres.disconnect(session)

    asyncio.run(main())
    assert postgres.rows() == ["a", "b"]


def test_a_branch_whose_task_is_cancelled_during_prepare_can_be_rolled_back(postgres: Postgres) -> None:
    async def scenario() -> None:
        branch = await postgres.abegin()
        await branch.connection.execute("INSERT INTO item VALUES ('a')")
        task = asyncio.create_task(branch.aprepare())
        while branch.phase is Phase.ACTIVE:
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await branch.arollback()

    asyncio.run(scenario())
    assert postgres.rows() == []
