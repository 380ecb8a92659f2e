"""PostgreSQL as a resource, with a real server."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from coordlib import system
from coordlib.errors import ConfigError, FlavourError, InvariantViolation, UsageError
from coordlib.testing.databases import PostgreSQLServer
from coordlib.txn.branches import (
    AsyncBranch,
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    PreparedBranch,
    Vote,
)
from coordlib.txn.gtid import BranchName, cluster_tag
from coordlib.txn.resources import statements
from coordlib.txn.resources.common import ResourceBusy, run
from coordlib.txn.resources.postgresql import AsyncPostgreSQLBranch, PostgreSQL, PostgreSQLBranch
from tests.unit.txn.conftest import Names


@pytest.fixture
def look(postgresql_server: PostgreSQLServer) -> Iterator[psycopg.Connection[Any]]:
    """An observer's connection. Before and after each test the table is empty and nothing is prepared."""
    with psycopg.connect(postgresql_server.dsn(), autocommit=True) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS account (name text PRIMARY KEY, amount int NOT NULL)")
        connection.execute("DELETE FROM account")
        yield connection
    with psycopg.connect(
        postgresql_server.dsn(), autocommit=True
    ) as connection:  # a test may have killed the server
        left = connection.execute("SELECT gid FROM pg_prepared_xacts").fetchall()
        for (gid,) in left:
            connection.execute(f"ROLLBACK PREPARED '{gid}'")
        assert left == []


@pytest.fixture
def orders(
    postgresql_server: PostgreSQLServer, names: Names, look: psycopg.Connection[Any]
) -> Iterator[PostgreSQL]:
    with contextlib.closing(PostgreSQL("orders", postgresql_server.dsn(), is_durable=False)) as resource:
        resource.open(names.cluster)
        yield resource


def _begin(resource: PostgreSQL, names: Names) -> PostgreSQLBranch:
    return resource.begin(names.gtid(), names.bqual(resource.name), names.remaining_s)


def _written(resource: PostgreSQL, names: Names, name: str = "a") -> PostgreSQLBranch:
    branch = _begin(resource, names)
    branch.connection.execute("INSERT INTO account VALUES (%s, 1)", (name,))
    return branch


def _rows(look: psycopg.Connection[Any]) -> list[str]:
    return [name for (name,) in look.execute("SELECT name FROM account ORDER BY name").fetchall()]


def _one(look: psycopg.Connection[Any], sql: str, *parameters: object) -> Any:
    row = look.execute(sql, parameters).fetchone()
    assert row is not None
    return row[0]


def _backend(branch: PostgreSQLBranch) -> int:
    return branch.connection.info.backend_pid


def test_a_branch_seems_read_only_until_a_statement_may_write(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """The guess starts anew for each branch on a connection. The vote does not depend on it."""
    branch = _begin(orders, names)
    connection = branch.connection
    assert branch.seems_read_only
    assert connection.execute("SELECT count(*) FROM account").fetchone() == (0,)
    assert branch.seems_read_only
    assert branch.prepare() is Vote.READ_ONLY

    def copy_a_row(connection: psycopg.Connection[Any]) -> None:
        with connection.cursor().copy("COPY account FROM STDIN") as copy:
            copy.write(b"b\t1\n")

    writes: list[Callable[[], Any]] = [
        lambda: branch.connection.execute("INSERT INTO account VALUES ('b', 1)"),
        lambda: branch.connection.cursor().executemany(
            "INSERT INTO account VALUES (%s, 1)", [("b",), ("c",)]
        ),
        lambda: copy_a_row(branch.connection),
        lambda: branch.connection.execute("LOCK TABLE account"),
    ]
    for write in writes:
        branch = _begin(orders, names)
        assert branch.seems_read_only
        write()
        assert not branch.seems_read_only
        branch.rollback()
    with psycopg.connect(look.info.dsn) as foreign:
        enlisted = orders.enlist(foreign, names.gtid(), names.bqual("orders"), names.remaining_s)
        assert not enlisted.seems_read_only  # without our cursors it counts as a writer
        enlisted.rollback()
    assert _rows(look) == []


def test_an_asynchronous_branch_seems_read_only_until_a_statement_may_write(
    orders: PostgreSQL, names: Names
) -> None:

    async def work() -> None:
        branch = await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)
        await branch.connection.execute("SELECT 1")
        assert branch.seems_read_only
        await branch.connection.execute("INSERT INTO account VALUES ('b', 1)")
        assert not branch.seems_read_only
        await branch.arollback()
        branch = await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)
        assert branch.seems_read_only
        await branch.connection.cursor().executemany("INSERT INTO account VALUES (%s, 1)", [("b",)])
        assert not branch.seems_read_only
        await branch.arollback()
        branch = await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)
        async with branch.connection.cursor().copy("COPY account FROM STDIN") as copy:
            await copy.write(b"b\t1\n")
        assert not branch.seems_read_only
        await branch.arollback()

    asyncio.run(work())


def test_an_error_in_a_savepoint_does_not_abort(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """The error message recommends this."""
    branch = _written(orders, names)
    with pytest.raises(psycopg.errors.UniqueViolation), branch.connection.transaction():
        branch.connection.execute("INSERT INTO account VALUES ('a', 2)")
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert _rows(look) == ["a"]


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK"])
@pytest.mark.parametrize("goes_on", [True, False])
def test_a_transaction_that_the_application_ended_votes_no(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any], statement: str, goes_on: bool
) -> None:
    """In SQL nothing can prevent it. The transaction that follows is not taken for the branch."""
    branch = _written(orders, names)
    branch.connection.execute(statement)
    if goes_on:
        branch.connection.execute("INSERT INTO account VALUES ('b', 1)")
    with pytest.raises(
        BranchFailed, match=r"ended the transaction itself.* committed stays.* [Ll]eave COMMIT"
    ):
        branch.prepare()
    assert _rows(look) == (["a"] if statement == "COMMIT" else [])


def test_the_drivers_commit_is_refused(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """The call fails at once, and the branch goes on."""
    branch = _written(orders, names)
    for end in (branch.connection.commit, branch.connection.rollback):
        with pytest.raises(psycopg.ProgrammingError):
            end()
    branch.commit_one_phase()
    assert _rows(look) == ["a"]


@pytest.mark.parametrize("is_known", [True, False])
def test_a_branch_sets_its_timeouts_in_one_message(
    orders: PostgreSQL,
    names: Names,
    look: psycopg.Connection[Any],
    is_known: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With an unknown version of the driver it takes two messages. The behaviour is the same."""
    _begin(orders, names).rollback()  # the connection's facts are cached now
    messages: list[str] = []
    exchange_gen = statements.exchange_gen

    def noted(connection: psycopg.Connection[Any], sql: str) -> Any:
        messages.append(sql)
        return exchange_gen(connection, sql)

    monkeypatch.setattr(statements, "_HAS_START_COMMAND", is_known)
    monkeypatch.setattr(statements, "exchange_gen", noted)
    branch = _begin(orders, names)
    connection, session = branch.connection, branch.connection.pgconn
    (first,) = messages
    assert first.startswith("BEGIN; SET LOCAL" if is_known else "SET LOCAL")
    with pytest.raises(psycopg.ProgrammingError, match="two-phase"):
        connection.commit()
    connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    assert connection.execute("SHOW transaction_isolation").fetchone() == ("serializable",)
    assert connection.execute("SHOW statement_timeout").fetchone() != ("0",)
    connection.execute("INSERT INTO account VALUES ('a', 1)")
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert _rows(look) == ["a"]
    again = _begin(orders, names)
    assert again.connection.pgconn is session  # it was given back to the pool
    again.rollback()


def test_temporary_tables_cannot_be_prepared(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """The vote of NO gives the server's reason."""
    branch = _written(orders, names)
    branch.connection.execute("CREATE TEMPORARY TABLE scratch (i int)")
    with pytest.raises(BranchFailed, match="temporary objects"):
        branch.prepare()
    assert _rows(look) == []


def test_only_conflicts_count_as_conflicts(orders: PostgreSQL) -> None:
    """A serialization failure may succeed the next time; a constraint does not."""
    assert not orders.is_conflict(psycopg.errors.UniqueViolation("x"))
    assert not orders.is_conflict(ValueError("x"))
    assert not orders.is_conflict(BranchFailed("x"))
    failed = BranchFailed("x")
    failed.__cause__ = psycopg.errors.SerializationFailure("could not serialize")
    assert orders.is_conflict(failed)


def test_serializable_reads_are_validated_by_the_vote(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """After write skew one of the two branches votes NO, with a conflict as its cause."""
    look.execute("INSERT INTO account VALUES ('a', 1), ('b', 1)")
    branches = [_begin(orders, names), _begin(orders, names)]
    for branch in branches:
        branch.connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        assert branch.connection.execute("SELECT sum(amount) FROM account").fetchone() == (2,)
    for branch, name in zip(branches, "ab", strict=True):
        branch.connection.execute("UPDATE account SET amount = 0 WHERE name = %s", (name,))
    assert branches[0].prepare() is Vote.YES
    with pytest.raises(BranchFailed) as failed:
        branches[1].prepare()
    assert orders.is_conflict(failed.value)
    branches[0].commit()


def test_a_shorter_statement_timeout_of_the_application_stays(orders: PostgreSQL, names: Names) -> None:
    """The transaction's timeout only shortens it, and only until the transaction ends."""
    branch = _begin(orders, names)
    connection = branch.connection
    assert connection.execute("SHOW statement_timeout").fetchone() == ("30s",)
    branch.rollback()
    assert orders._with_connection(lambda idle: idle.execute("SHOW statement_timeout").fetchone()) == ("0",)
    with psycopg.connect(orders._conninfo, options="-c statement_timeout=250") as own:
        enlisted = orders.enlist(own, names.gtid(), names.bqual("orders"), names.remaining_s)
        assert own.execute("SHOW statement_timeout").fetchone() == ("250ms",)
        enlisted.rollback()


def test_a_stalled_application_loses_its_locks_at_the_timeout(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """The server ends the session, and the branch votes NO."""
    look.execute("INSERT INTO account VALUES ('a', 1)")
    branch = _begin(orders, names)
    branch.connection.execute("SELECT * FROM account FOR UPDATE")
    assert _one(branch.connection, "SHOW idle_in_transaction_session_timeout") == "30s"
    branch.connection.execute("SET LOCAL idle_in_transaction_session_timeout = 50")  # the time passes
    look.execute("UPDATE account SET amount = 2")  # waits until the lock is free
    with pytest.raises(BranchFailed):
        branch.prepare()


def test_the_applications_connection_is_given_back(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """It is idle and open, and keeps its settings. Its row factory does not disturb the adapter."""
    with psycopg.connect(orders._conninfo, row_factory=dict_row) as own:
        for phases in (1, 2):
            branch = orders.enlist(own, names.gtid(), names.bqual("orders"), names.remaining_s)
            own.execute("INSERT INTO account VALUES (%s, 1)", (str(phases),))
            if phases == 1:
                branch.commit_one_phase()
            else:
                branch.prepare()
                branch.commit()
            assert own.info.transaction_status is psycopg.pq.TransactionStatus.IDLE
        assert own.row_factory is dict_row
    assert _rows(look) == ["1", "2"]


def test_the_applications_connection_stays_open_after_a_refused_commit(
    orders: PostgreSQL, names: Names
) -> None:
    """After a conflict, the transaction runs again on the same connection."""
    with psycopg.connect(orders._conninfo) as own:
        for _ in range(2):
            branch = orders.enlist(own, names.gtid(), names.bqual("orders"), names.remaining_s)
            own.execute(
                "CREATE TABLE late (i int UNIQUE INITIALLY DEFERRED); INSERT INTO late VALUES (1), (1)"
            )
            with pytest.raises(BranchFailed, match="duplicate key"):
                branch.commit_one_phase()
            assert own.info.transaction_status is TransactionStatus.IDLE


def test_some_connections_cannot_be_enlisted(orders: PostgreSQL, names: Names) -> None:
    """Those in autocommit mode, in a transaction, or of another kind."""
    arguments = (names.gtid(), names.bqual("orders"), names.remaining_s)
    with (
        psycopg.connect(orders._conninfo, autocommit=True) as own,
        pytest.raises(UsageError, match="autocommit"),
    ):
        orders.enlist(own, *arguments)
    with psycopg.connect(orders._conninfo) as own:
        own.execute("SELECT 1")
        with pytest.raises(UsageError, match="in a transaction of its own"):
            orders.enlist(own, *arguments)
    with pytest.raises(FlavourError):
        orders.enlist(object(), *arguments)  # type: ignore[arg-type]
    with pytest.raises(InvariantViolation):
        orders.begin(names.gtid(), names.bqual("another"), names.remaining_s)
    with pytest.raises(UsageError, match="autocommit"):
        PostgreSQL("x", "", autocommit=True)


# -- recovery


def test_another_process_finishes_the_branch_of_a_dead_one(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """Any process with the resource can. The second time it is told that the branch was finished before."""
    branch = _written(orders, names)
    branch.prepare()
    branch.connection.close()
    with contextlib.closing(PostgreSQL("orders", orders._conninfo, is_durable=False)) as elsewhere:
        elsewhere.open(names.cluster)
        (found,) = elsewhere.prepared()
        assert elsewhere.finish(found, True) is Finish.DONE
        assert elsewhere.finish(found, True) is Finish.ALREADY
        assert elsewhere.finish(found, False) is Finish.HEURISTIC_COMMIT
    assert _rows(look) == ["a"]
    branch.commit()  # the first process was only slow, and finds the branch committed


def test_recovery_finds_only_branches_of_its_cluster_and_resource(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """It ignores other clusters, resources and databases, and transactions that people have prepared."""
    ours = _written(orders, names, "ours")
    ours.prepare()
    foreign = []
    for resource, cluster in (("orders", cluster_tag(b"other")), ("stock", names.cluster)):
        other = PostgreSQL(resource, orders._conninfo, is_durable=False)
        other.open(cluster)
        branch = other.begin(names.gtid(), names.bqual(resource), names.remaining_s)
        branch.connection.execute("INSERT INTO account VALUES (%s, 1)", (resource,))
        branch.prepare()
        foreign.append((other, branch))
    for gid in ("a person's own", "1129271876_x_y", "1129271876__", "7_AAAA_BBBB"):
        with psycopg.connect(orders._conninfo) as own:
            own.execute("INSERT INTO account VALUES (%s, 1)", (gid,))
            own.execute(f"PREPARE TRANSACTION '{gid.replace(chr(39), chr(39) * 2)}'")
    look.execute("DROP DATABASE IF EXISTS elsewhere")
    look.execute("CREATE DATABASE elsewhere")
    elsewhere = PostgreSQL(
        "orders", orders._conninfo.replace("dbname=postgres", "dbname=elsewhere"), is_durable=False
    )
    elsewhere.open(names.cluster)
    far = _begin(elsewhere, names)
    far.connection.execute("CREATE TABLE t (i int)")
    far.prepare()
    assert [found.bqual for found in orders.prepared()] == [ours.bqual]
    for gid in ("a person''s own", "1129271876_x_y", "1129271876__", "7_AAAA_BBBB"):
        look.execute(f"ROLLBACK PREPARED '{gid}'")
    for other, branch in foreign:
        branch.rollback()
        other.close()
    far.rollback()
    elsewhere.close()
    look.execute("DROP DATABASE elsewhere WITH (FORCE)")
    ours.rollback()


@pytest.mark.parametrize("decided", ["COMMIT", "ROLLBACK"])
def test_a_branch_that_was_ended_by_hand(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any], decided: str
) -> None:
    """If it ended as decided, nothing is reported. Otherwise it is a heuristic outcome."""
    branch = _written(orders, names)
    branch.prepare()
    (found,) = orders.prepared()
    gid = _one(look, "SELECT gid FROM pg_prepared_xacts")
    look.execute(f"{decided} PREPARED '{gid}'")
    agreed, otherwise = (
        (branch.commit, branch.rollback) if decided == "COMMIT" else (branch.rollback, branch.commit)
    )
    with pytest.raises(BranchHeuristic) as heuristic:
        otherwise()
    assert heuristic.value.finish is (
        Finish.HEURISTIC_COMMIT if decided == "COMMIT" else Finish.HEURISTIC_ROLLBACK
    )
    agreed()
    assert orders.finish(found, decided == "COMMIT") is Finish.ALREADY


def test_a_vanished_branch_without_evidence_is_a_hazard(orders: PostgreSQL, names: Names) -> None:
    gone = PreparedBranch(names.gtid(), names.bqual("orders"), "")
    assert orders.finish(gone, True) is Finish.HAZARD
    assert orders.finish(gone, False) is Finish.HAZARD


@pytest.mark.parametrize(
    ("xid", "timeline", "system", "if_commit", "if_rollback"),
    [
        # restored to a time before the transaction, whose number is not reached again
        (1 << 40, 0, 0, Finish.HEURISTIC_ROLLBACK, Finish.ALREADY),
        # restored: another transaction may have the same number
        (0, 1, 0, Finish.HAZARD, Finish.HAZARD),
        # another server
        (0, 0, 1, Finish.HAZARD, Finish.HAZARD),
    ],
)
def test_evidence_from_before_a_restore_is_not_trusted(
    orders: PostgreSQL,
    names: Names,
    look: psycopg.Connection[Any],
    xid: int,
    timeline: int,
    system: int,
    if_commit: Finish,
    if_rollback: Finish,
) -> None:
    """The server may have given the transaction's number a second time."""
    branch = _written(orders, names)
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
    told = PreparedBranch(branch._gtid, name._replace(evidence=evidence).pack(), "")
    assert orders.finish(told, True) is if_commit
    assert orders.finish(told, False) is if_rollback


def test_a_branch_that_is_still_being_prepared_is_busy(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """It is not listed yet, but its transaction is in progress."""
    branch = _written(orders, names)
    xid = _one(look, "SELECT backend_xid::text FROM pg_stat_activity WHERE pid = %s", _backend(branch))
    done = _written(orders, names, "b")
    done.prepare()
    done.commit()
    name = BranchName.unpack(done.bqual)
    assert name is not None
    running = name._replace(evidence=int(xid).to_bytes(8, "big") + name.evidence[8:]).pack()
    with pytest.raises(ResourceBusy):
        orders.finish(PreparedBranch(branch._gtid, running, ""), True)
    branch.rollback()


# -- failures


def test_a_prepared_branch_survives_a_server_crash(
    postgresql_server: PostgreSQLServer, orders: PostgreSQL, names: Names
) -> None:
    """After the restart it commits over a new connection."""
    branch = _written(orders, names)
    assert branch.prepare() is Vote.YES
    postgresql_server.restart()
    assert len(orders.prepared()) == 1  # over a new connection; the idle one was lost
    with pytest.raises(psycopg.OperationalError):
        branch.commit()  # on a lost connection
    branch.commit()
    with psycopg.connect(postgresql_server.dsn()) as look:
        assert _rows(look) == ["a"]
        look.execute("TRUNCATE account")


class _Cut:
    """Ends a connection's session at one statement, before the server gets it or after it has run."""

    def __init__(
        self,
        branch: PostgreSQLBranch,
        look: psycopg.Connection[Any],
        monkeypatch: pytest.MonkeyPatch,
        at: str,
        *,
        is_done: bool,
    ) -> None:
        connection, pid = branch.connection, _backend(branch)
        exchange_gen = statements.exchange_gen

        def exchanged(where: psycopg.Connection[Any], sql: str) -> Any:
            if where is not connection or not sql.startswith(at):
                return (yield from exchange_gen(where, sql))
            if is_done:
                yield from exchange_gen(where, sql)
            look.execute("SELECT pg_terminate_backend(%s, 10000)", (pid,))
            return (yield from exchange_gen(where, "SELECT 1" if is_done else sql))

        monkeypatch.setattr(statements, "exchange_gen", exchanged)


def test_a_one_phase_commit_with_an_unknown_outcome(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error claims neither success nor failure."""
    branch = _written(orders, names)
    _Cut(branch, look, monkeypatch, "COMMIT", is_done=True)

    def refuse() -> psycopg.Connection[Any]:
        raise psycopg.OperationalError("nobody listens")

    monkeypatch.setattr(branch, "_reconnect", refuse)
    monkeypatch.setattr(branch, "_pause", lambda seconds: None)
    with pytest.raises(BranchUnknown, match="pg_xact_status"):
        branch.commit_one_phase()


@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_leaves_a_connection_in_a_known_state(
    orders: PostgreSQL,
    names: Names,
    look: psycopg.Connection[Any],
    monkeypatch: pytest.MonkeyPatch,
    times: int,
) -> None:
    """The first Ctrl-C cancels the statement and waits for its end. A second one closes the connection."""
    wait, left = statements._wait, [times]

    def interrupted(*arguments: Any) -> None:
        if left[0]:
            # PostgreSQL ignores a cancel request that arrives before the statement does.
            while left[0] == times and not _is_active(look, branch.connection.info.backend_pid):
                pass
            left[0] -= 1
            raise KeyboardInterrupt
        wait(*arguments)

    branch = _begin(orders, names)
    monkeypatch.setattr(statements, "_wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        run(statements.exchange_gen(branch.connection, "SELECT pg_sleep(600)"))
    status = branch.connection.info.transaction_status
    assert status is (TransactionStatus.INERROR if times == 1 else TransactionStatus.UNKNOWN)
    assert branch.connection.closed == (times == 2)
    with pytest.raises(BranchFailed):
        branch.prepare()


def test_ctrl_c_is_raised_although_the_connection_is_lost_after_it(
    orders: PostgreSQL, names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server hangs, and the watchdog ends the wait. A commit would retry after the driver's error, and return."""
    branch, wait = _begin(orders, names), statements._wait

    def interrupted(file: int, *_: object) -> None:
        monkeypatch.setattr(statements, "_wait", wait)
        with system.duplicate_socket(file) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)
        raise KeyboardInterrupt

    monkeypatch.setattr(statements, "_wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        run(statements.exchange_gen(branch.connection, "SELECT pg_sleep(600)"))
    assert branch.connection.closed
    branch.rollback()


def test_a_commit_whose_answer_was_not_read_is_repeated(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """An interrupt has come between two stages. The branch must connect anew, so it has no stages."""
    branch = _written(orders, names)
    branch.prepare()
    stages = branch.in_stages("commit")
    assert stages is not None
    next(stages)
    with pytest.raises(KeyboardInterrupt):
        stages.throw(KeyboardInterrupt)
    assert branch.in_stages("commit") is None
    _until_free(branch.commit)
    assert _rows(look) == ["a"]


def _until_free(work: Callable[[], None]) -> None:
    while True:
        with contextlib.suppress(ResourceBusy):  # the server still works on it
            return work()


def _is_active(look: psycopg.Connection[Any], backend_pid: int) -> bool:
    query = "SELECT state = 'active' FROM pg_stat_activity WHERE pid = %s"
    return bool(look.execute(query, (backend_pid,)).fetchall()[0][0])


def test_an_interrupt_while_a_branch_begins_closes_its_connection(
    orders: PostgreSQL, names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also one from the pool, which nobody else could close. And the application's, whose driver would refuse a rollback."""

    def interrupted(*_: object) -> Any:
        raise interrupt
        yield

    branch = _begin(orders, names)
    kept = branch.connection
    branch.rollback()
    monkeypatch.setattr(statements, "begin_gen", interrupted)
    interrupt: BaseException = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        _begin(orders, names)
    assert kept.closed
    with psycopg.connect(orders._conninfo) as own:
        with pytest.raises(KeyboardInterrupt):
            orders.enlist(own, names.gtid(), names.bqual("orders"), names.remaining_s)
        assert own.closed
    monkeypatch.undo()

    async def work() -> None:
        branch = await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)
        await branch.arollback()
        monkeypatch.setattr(statements, "begin_gen", interrupted)
        with pytest.raises(asyncio.CancelledError):
            await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)
        assert branch.connection.closed

    interrupt = asyncio.CancelledError()
    asyncio.run(work())


def test_no_room_for_prepared_transactions_is_a_no(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """At max_prepared_transactions the vote is NO, and names the setting."""
    branches = []
    most = _one(look, "SHOW max_prepared_transactions")
    with pytest.raises(BranchFailed, match="maximum number of prepared transactions"):
        for number in range(int(most) + 1):
            branch = _written(orders, names, str(number))
            branches.append(branch)
            branch.prepare()
    for branch in branches:
        branch.rollback()


def test_two_processes_finish_the_same_branch_at_once(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """Each gets "done", "done before" or "busy". The branch commits once."""
    for number in range(5):
        branch = _written(orders, names, str(number))
        branch.prepare()
        (found,) = orders.prepared()
        heard: list[object] = []

        def finish(found: PreparedBranch = found, heard: list[object] = heard) -> None:
            try:
                heard.append(orders.finish(found, True))
            except ResourceBusy as busy:
                heard.append(busy)

        threads = [threading.Thread(target=finish) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert heard.count(Finish.DONE) == 1
        branch.commit()
        assert all(h in (Finish.DONE, Finish.ALREADY) or isinstance(h, ResourceBusy) for h in heard)
    assert len(_rows(look)) == 5


# -- checks at registration


def test_a_server_that_cannot_prepare_is_refused_at_registration(
    names: Names, postgresql_server: PostgreSQLServer
) -> None:
    """This is PostgreSQL's default. The message names the setting."""
    with PostgreSQLServer(max_prepared_transactions=0) as server:
        resource = PostgreSQL("orders", server.dsn())
        with pytest.raises(ConfigError, match="max_prepared_transactions = 0"):
            resource.open(names.cluster)
        server.kill()
        server._settings["max_prepared_transactions"] = 5
        server.start()
        with pytest.raises(ConfigError, match="fsync = off"):
            resource.open(names.cluster)
        throw_away = PostgreSQL("orders", server.dsn(), is_durable=False)
        throw_away.open(names.cluster)
        throw_away.close()


def test_a_resource_must_be_opened_first(names: Names, postgresql_server: PostgreSQLServer) -> None:
    resource = PostgreSQL("orders", postgresql_server.dsn())
    with pytest.raises(UsageError, match="not open"):
        resource.prepared()
    with pytest.raises(UsageError, match="needs a name"):
        PostgreSQL("", postgresql_server.dsn())


def test_another_users_branch_cannot_be_ended(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """Only its owner or a superuser can. The error says so, and the outcome stays open."""
    branch = _written(orders, names)
    branch.prepare()
    (found,) = orders.prepared()
    look.execute("DROP ROLE IF EXISTS clerk")
    look.execute("CREATE ROLE clerk LOGIN")
    weak = PostgreSQL("orders", orders._conninfo.replace("user=coordlib", "user=clerk"), is_durable=False)
    with contextlib.closing(weak):
        weak.open(names.cluster)
        assert weak.prepared() == [found]
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            weak.finish(found, True)
    branch.rollback()
    look.execute("DROP ROLE clerk")


def test_nothing_is_prepared_behind_a_pooler(
    orders: PostgreSQL, names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PgBouncer may give each transaction another connection of the server, without the statements of the last one."""

    def prepared(**parameters: Any) -> list[int]:
        """The number of statements that psycopg has prepared by itself, as it does after some repetitions."""
        made = PostgreSQL("orders", orders._conninfo, is_durable=False, **parameters)
        with contextlib.closing(made) as resource, psycopg.connect(orders._conninfo) as own:
            resource.open(names.cluster)
            enlisted = resource.enlist(own, names.gtid(), names.bqual("orders"), names.remaining_s)
            counts = []
            for branch in (_begin(resource, names), enlisted):
                for _ in range(8):
                    branch.connection.execute("SELECT amount FROM account WHERE name = %s", ("a",))
                counts.append(_one(branch.connection, "SELECT COUNT(*) FROM pg_prepared_statements"))
                branch.rollback()
            return counts

    assert prepared() == [1, 1]
    # A pooler answers for the server, with another number.
    monkeypatch.setattr(psycopg.ConnectionInfo, "backend_pid", property(lambda self: 1))
    assert prepared() == [0, 0]
    assert prepared(prepare_threshold=3) == [1, 1]


# -- asynchronous branches


def test_an_asynchronous_branch(orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]) -> None:
    """Two phases, one phase, rollback, read-only, and ignored errors. Connections are pooled."""

    async def begin() -> AsyncPostgreSQLBranch:
        return await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)

    async def scenario() -> None:
        first = await begin()
        assert isinstance(first, AsyncBranch)
        session = first.connection.pgconn
        await first.connection.execute("INSERT INTO account VALUES ('a', 1)")
        assert await first.aprepare() is Vote.YES
        assert [found.bqual for found in orders.prepared()] == [first.bqual]
        await first.acommit()
        await first.acommit()
        second = await begin()
        assert second.connection.pgconn is session
        await second.connection.execute("INSERT INTO account VALUES ('b', 1)")
        await second.acommit_one_phase()
        third = await begin()
        await third.connection.execute("INSERT INTO account VALUES ('c', 1)")
        assert await third.aprepare() is Vote.YES
        await third.arollback()
        fourth = await begin()
        assert await fourth.aprepare() is Vote.READ_ONLY
        fifth = await begin()
        with pytest.raises(psycopg.errors.UniqueViolation):
            await fifth.connection.execute("INSERT INTO account VALUES ('a', 1)")
        with pytest.raises(BranchFailed):
            await fifth.aprepare()
        for blocking in (fifth.prepare, fifth.commit, fifth.rollback, fifth.commit_one_phase):
            with pytest.raises(FlavourError, match="await"):
                blocking()
        async with await psycopg.AsyncConnection.connect(orders._conninfo) as own:
            enlisted = await orders.aenlist(own, names.gtid(), names.bqual("orders"), names.remaining_s)
            await own.execute("INSERT INTO account VALUES ('d', 1)")
            await enlisted.aprepare()
            await enlisted.acommit()
            assert not own.closed
        with pytest.raises(FlavourError):
            await orders.aenlist(object(), names.gtid(), names.bqual("orders"), names.remaining_s)  # type: ignore[arg-type]

    asyncio.run(scenario())
    assert _rows(look) == ["a", "b", "d"]


def test_a_task_is_cancelled_while_it_prepares(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """The branch may be prepared. Rolling back leaves nothing behind."""

    async def scenario() -> None:
        branch = await orders.abegin(names.gtid(), names.bqual("orders"), names.remaining_s)
        await branch.connection.execute("INSERT INTO account VALUES ('a', 1)")
        task = asyncio.create_task(branch.aprepare())
        while branch._state == "active":
            await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await branch.arollback()

    asyncio.run(scenario())
    assert orders.prepared() == []
    assert _rows(look) == []


def test_a_connection_is_useless_after_its_transaction(
    orders: PostgreSQL, names: Names, look: psycopg.Connection[Any]
) -> None:
    """It and its cursors refuse statements, also while the next transaction has the same session."""
    branch = _begin(orders, names)
    kept, session = branch.connection, branch.connection.info.backend_pid
    cursors = kept.cursor(), psycopg.ClientCursor(kept)
    branch.rollback()
    second = _written(orders, names, "in time")
    assert second.connection.info.backend_pid == session
    for late in (kept, *cursors):
        with pytest.raises(psycopg.ProgrammingError, match="lent to a transaction that has ended"):
            late.execute("INSERT INTO account VALUES ('late', 1)")
    kept.close()
    second.commit_one_phase()
    assert _rows(look) == ["in time"]
    assert _rows(look) == ["in time"]
