"""Tests of the `MariaDB` and `MySQL` resources against real servers, with both drivers."""

from __future__ import annotations

import re
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import event
from sqlalchemy.exc import OperationalError

from coordlib import Cluster
from coordlib.api.consumers.tables import DatabaseView
from coordlib.cli.app import main
from coordlib.databases.instances import MYSQL_IS_READ_ONLY
from coordlib.databases.mariadb.markers import MARKER_TABLE
from coordlib.databases.mariadb.resource import MariaDB
from coordlib.databases.mariadb.session import ServerSession
from coordlib.errors import ConfigError, FlavourError, TransactionAborted
from coordlib.testing.databases import MariaDBServer
from coordlib.txn.branches import (
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    PreparedBranch,
    ResourceBusy,
    Vote,
)
from coordlib.txn.gtid import BranchName, join_gtid, node_tag
from tests.support import services
from tests.support.databases import INSERT, Clock, Maria, branch_arguments, opened, retry_while_busy, sql, stopped
from tests.support.engines import Application, save
from tests.support.programs import until

SLOW_UPDATE = "UPDATE item SET name = 'b' WHERE BENCHMARK(1e12, HEX(name))"  # SLEEP would notice a disconnection
GALERA = Path("/usr/lib/galera/libgalera_smm.so")

only_mariadb = pytest.mark.parametrize("maria", ["mariadb-pymysql"], indirect=True)
only_mysql = pytest.mark.parametrize("maria", ["mysql-pymysql"], indirect=True)
only_mysqlclient = pytest.mark.parametrize("maria", ["mariadb-MySQLdb"], indirect=True)


@pytest.fixture(params=["mariadb-pymysql", "mariadb-MySQLdb", "mysql-pymysql"])
def maria(request: pytest.FixtureRequest) -> Iterator[Maria]:
    """A server and a driver. The `mysql` fixture of the other modules is the fourth pair."""
    server, driver = request.param.split("-")
    with closing(Maria(request.getfixturevalue(f"{server}_server"), driver)) as database:
        yield database


@pytest.mark.parametrize(
    ("statement", "vote"),
    [
        ("SELECT * FROM item FOR UPDATE", Vote.READ_ONLY),
        ("UPDATE item SET name = 'y' WHERE name = 'nobody'", Vote.READ_ONLY),
        ("SELECT name, COUNT(*) FROM item GROUP BY name ORDER BY 2", Vote.READ_ONLY),
        ("DELETE FROM item", Vote.YES),
        ("UPDATE item SET name = 'y'", Vote.YES),
        ("REPLACE INTO item VALUES ('z')", Vote.YES),
        ("INSERT INTO item SELECT 'b' FROM item", Vote.YES),
    ],
)
def test_a_branch_votes_read_only_if_it_changed_no_rows(maria: Maria, statement: str, vote: Vote) -> None:
    """The vote depends on the server's counters of written rows, not on the text of the statements."""
    sql(maria.observer, "INSERT INTO item VALUES ('z')")
    branch = maria.begin()
    sql(branch.connection, statement)
    assert branch.prepare() is vote
    assert len(maria.resource.prepared()) == (vote is Vote.YES)
    branch.rollback()


def test_indirect_writes_are_noticed(maria: Maria, tmp_path: Path) -> None:
    """A branch that votes read-only commits at once, so a missed write would survive an abort."""
    (tmp_path / "rows").write_text("x\n")
    write = "INSERT INTO shop.item VALUES ('x')"
    sql(maria.observer, "CREATE DATABASE hidden")
    maria.stack.callback(sql, maria.observer, "DROP DATABASE hidden")
    for statement in (
        "SET GLOBAL local_infile = ON",
        "INSERT INTO item VALUES ('z')",
        f"CREATE PROCEDURE hidden.p() {write}",
        f"CREATE FUNCTION hidden.f() RETURNS INT DETERMINISTIC BEGIN {write}; RETURN 1; END",
        "CREATE VIEW hidden.v AS SELECT hidden.f() AS n",
        "CREATE TABLE hidden.t (n INT) PARTITION BY HASH (n) PARTITIONS 2 SELECT 1 AS n",
        f"CREATE TRIGGER hidden.g BEFORE UPDATE ON hidden.t FOR EACH ROW {write}",
    ):
        sql(maria.observer, statement)
    resource = maria.open(local_infile=True, init_command=f'PREPARE s FROM "{write}"')
    for statement in (
        "CALL hidden.p()",
        "DO hidden.f()",
        "SET @n = hidden.f()",
        "SELECT * FROM hidden.v",
        "UPDATE hidden.t SET n = n",
        "DELETE FROM hidden.t",
        "EXECUTE s",
        f"LOAD DATA LOCAL INFILE '{tmp_path / 'rows'}' INTO TABLE item",
        "UPDATE item, hidden.t SET name = n",
        "DELETE item FROM item, hidden.t",
        "UPDATE item SET name = 'y' WHERE LENGTH(name) IN (SELECT n FROM hidden.t)",
        "REPLACE INTO item SELECT n FROM hidden.t",
        "INSERT INTO item VALUES ('z') ON DUPLICATE KEY UPDATE name = 'y'",
    ):
        branch = maria.begin(resource)
        sql(branch.connection, statement)
        assert branch.prepare() is Vote.YES, statement
        branch.rollback()
    assert maria.rows() == ["z"]


def test_a_write_is_noticed_even_if_an_administrator_resets_the_counters(maria: Maria) -> None:
    maria.resource.prepared()
    with maria.connect() as connection:
        branch = maria.enlist(connection)
        sql(connection, INSERT, "a")
        sql(maria.observer, "FLUSH STATUS")
        assert branch.prepare() is Vote.YES
        branch.rollback()


@pytest.mark.parametrize("method", ["commit", "rollback", "begin"])
def test_the_methods_of_the_driver_cannot_end_a_branch(maria: Maria, method: str) -> None:
    branch = maria.written()
    with pytest.raises(maria.driver.OperationalError, match="XAER_RMFAIL"):
        getattr(branch.connection, method)()
    with pytest.raises(BranchFailed):
        branch.prepare()
    assert maria.rows() == []


def test_an_error_in_a_later_result_fails_the_branch(maria: Maria) -> None:
    branch = maria.written("a", maria.open(client_flag=1 << 16))  # CLIENT.MULTI_STATEMENTS
    with pytest.raises(maria.driver.IntegrityError):
        sql(branch.connection, f"SELECT 1; {INSERT}", "a")
    with pytest.raises(BranchFailed, match="Duplicate"):
        branch.prepare()


def test_a_callee_can_close_its_connection_after_the_vote(maria: Maria) -> None:
    with maria.connect() as connection:
        branch = maria.enlist(connection)
        sql(connection, INSERT, "a")
        branch.prepare()
        assert branch.detach() is maria.is_mysql
        if maria.is_mysql:
            assert sql(connection, "SELECT @@wait_timeout") == sql(maria.observer, "SELECT @@wait_timeout")
        else:
            with pytest.raises(maria.driver.Error):
                sql(connection, "SELECT 1")
    branch.commit()
    assert maria.rows() == ["a"]


def test_only_a_rollback_to_a_savepoint_from_before_an_error_clears_it(maria: Maria) -> None:
    branch = maria.begin()
    connection = branch.connection
    for text in ("SAVEPOINT early", "INSERT INTO item VALUES ('a')"):
        sql(connection, text)
    with pytest.raises(maria.driver.IntegrityError):
        sql(connection, "INSERT INTO item VALUES ('a')")
    sql(connection, "savepoint `late`")
    sql(connection, "ROLLBACK TO SAVEPOINT late")
    assert branch._statements.problem() is not None
    sql(connection, "rollback work to early")
    sql(connection, "INSERT INTO item VALUES ('b')")
    sql(connection, "RELEASE SAVEPOINT early")
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert maria.rows() == ["b"]


def test_an_error_while_an_unbuffered_cursor_fetches_rows_fails_the_branch(maria: Maria) -> None:
    branch = maria.written()
    cursor = branch.connection.cursor(maria.driver.cursors.SSCursor)
    cursor.execute("SELECT EXP(n) FROM (SELECT 1 AS n UNION SELECT 1000) AS numbers")  # overflows in the second row
    with pytest.raises(maria.driver.MySQLError, match="out of range"):
        cursor.fetchall()
    with pytest.raises(BranchFailed, match="out of range"):
        branch.prepare()
    assert maria.rows() == []


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK", "CREATE TABLE t (i INT)", "BEGIN"])
def test_a_statement_that_would_end_the_transaction_fails_the_branch(maria: Maria, statement: str) -> None:
    branch = maria.written()
    with pytest.raises(
        maria.driver.OperationalError, match=r"XAER_RMFAIL.*: leave BEGIN, COMMIT and ROLLBACK to the block"
    ):
        sql(branch.connection, statement)
    with pytest.raises(BranchFailed):
        branch.prepare()
    assert maria.rows() == []


def test_the_victim_of_a_deadlock_votes_no(maria: Maria) -> None:
    """A deadlock counts as a conflict, because the transaction may succeed when it is retried."""
    sql(maria.observer, "INSERT INTO item VALUES ('a'), ('b')")
    branches = [maria.begin(), maria.begin()]
    errors: dict[int, Exception] = {}
    for branch, name in zip(branches, "ab", strict=True):
        sql(branch.connection, "DELETE FROM item WHERE name = %s", name)

    def other(position: int, name: str) -> None:
        try:
            sql(branches[position].connection, "DELETE FROM item WHERE name = %s", name)
        except maria.driver.MySQLError as exc:
            errors[position] = exc

    threads = [threading.Thread(target=other, args=pair) for pair in ((0, "b"), (1, "a"))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    ((victim, error),) = errors.items()
    assert maria.resource.is_conflict(error)
    with pytest.raises(maria.driver.MySQLError, match=r"(?i)deadlock") as later:
        sql(branches[victim].connection, "INSERT INTO item VALUES ('c')")
    assert maria.resource.is_conflict(later.value)
    with pytest.raises(BranchFailed) as failed:
        branches[victim].prepare()
    assert maria.resource.is_conflict(failed.value)
    assert branches[1 - victim].prepare() is Vote.YES
    branches[1 - victim].commit()
    assert not maria.resource.is_conflict(ValueError("x"))


def test_timeouts_are_only_shortened_and_then_restored(maria: Maria) -> None:
    statement = "@@max_execution_time / 1000" if maria.is_mysql else "@@max_statement_time"
    question = (
        f"SELECT @@innodb_lock_wait_timeout AS a, @@lock_wait_timeout AS b, {statement} AS c, @@wait_timeout AS d"
    )
    with maria.connect(cursorclass=maria.driver.cursors.DictCursor) as own:
        sql(own, "SET innodb_lock_wait_timeout = 3")
        before = sql(own, question)
        own.commit()
        branch = maria.enlist(own)
        assert sql(own, question) == [{"a": 3, "b": 30, "c": 30.0, "d": 30}]
        sql(own, "INSERT INTO item VALUES ('a')")
        branch.prepare()
        branch.commit()
        assert sql(own, question) == before
        assert own.cursorclass is maria.driver.cursors.DictCursor
    assert maria.rows() == ["a"]


def wait_for_slow_update(maria: Maria) -> None:
    until(lambda: sql(maria.observer, "SELECT 1 FROM information_schema.processlist WHERE info = %s", SLOW_UPDATE))


@only_mysql
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_slow_update_on_mysql_frees_its_rows(maria: Maria, clock: Clock, is_interrupted: bool) -> None:
    """The server's own timeout covers only SELECT, and it does not notice that a client has gone."""
    branch = maria.written()
    with ThreadPoolExecutor(1) as pool:
        update = pool.submit(sql, branch.connection, SLOW_UPDATE)
        wait_for_slow_update(maria)
        if is_interrupted:
            branch.connection._sock.shutdown(socket.SHUT_RDWR)
        else:
            clock.now += 31
        assert (error := update.exception()) and maria.resource.is_timeout(error)
    branch.rollback()
    assert sql(maria.observer, "SELECT * FROM item FOR UPDATE") == []


@only_mysql
def test_a_connection_that_is_about_to_be_killed_neither_commits_nor_is_reused(
    maria: Maria, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    kills: list[str] = []
    monkeypatch.setattr(maria.resource, "kill", kills.append)
    branch = maria.written()
    clock.now += 31
    until(lambda: kills)
    with pytest.raises(BranchFailed, match="timed out"):
        branch.commit_one_phase()
    assert not branch.connection.open


# -- mysqlclient


@only_mysqlclient
def test_mysqlclient_can_be_closed_after_another_thread_has_abandoned_its_branch(maria: Maria) -> None:
    with ThreadPoolExecutor(1) as pool, maria.connect() as connection:
        branch = maria.enlist(connection)
        maria.stack.callback(maria.disconnect, maria.session_of(connection))
        sql(connection, INSERT, "a")
        update = pool.submit(sql, connection, SLOW_UPDATE)
        wait_for_slow_update(maria)
        branch.abandon()
    assert isinstance(update.exception(), maria.driver.OperationalError)
    branch.rollback()


@only_mysqlclient
@pytest.mark.filterwarnings("ignore:The reconnect parameter")
def test_mysqlclient_does_not_reconnect_in_a_branch(maria: Maria) -> None:
    with maria.connect(autocommit=True) as connection:
        connection.ping(True)  # this makes every later statement reconnect too
        branch = maria.enlist(connection)
        maria.disconnect(maria.session_of(connection))
        for _ in range(2):
            with pytest.raises(maria.driver.OperationalError):
                sql(connection, INSERT, "a")
            with pytest.raises(maria.driver.OperationalError):
                connection.ping(True)
        branch.rollback()
    assert maria.rows() == []


FORK_WITHOUT_PYMYSQL = """
import os, sys
sys.modules["pymysql"] = None
from coordlib.databases import MySQL
from coordlib.txn.gtid import TAG_SIZE, BranchName

resource = MySQL("orders", unix_socket=sys.argv[1], user="root", database="shop", is_durable=False)
resource.open(bytes(TAG_SIZE))
branch = resource.begin(os.urandom(16), BranchName(resource.tag, b"n1", 0).pack(), lambda: 60)
branch.rollback()
if os.fork():
    os.wait()
    branch.connection.ping()
"""


@only_mysqlclient
def test_mysqlclient_needs_no_pymysql_and_survives_the_exit_of_a_forked_child(maria: Maria) -> None:
    subprocess.run([sys.executable, "-c", FORK_WITHOUT_PYMYSQL, maria.server.socket], check=True, timeout=60)


@only_mysqlclient
def test_mysqlclient_is_refused_under_gevent(maria: Maria, monkeypatch: pytest.MonkeyPatch) -> None:
    maria.resource.prepared()
    monkeypatch.setattr("gevent.monkey.is_module_patched", lambda name: True)
    with pytest.raises(ConfigError, match="Use PyMySQL"):
        maria.begin()


# -- recovery


@only_mariadb
def test_a_branch_on_an_open_connection_is_busy(maria: Maria) -> None:
    """
    Recovery must not mistake a branch that is still attached to a connection for a finished one.

    MariaDB answers "unknown XID" in both cases.
    """
    branch = maria.written()
    branch.prepare()
    (found,) = maria.resource.prepared()
    searching = maria.resource._with_connection(lambda connection: connection)
    for commit in (True, False):
        with pytest.raises(ResourceBusy):
            maria.resource.finish(found, commit)
    assert searching.open  # recovery keeps its connection for the next branch
    branch.commit()
    assert maria.resource.finish(found, True) is Finish.ALREADY
    assert maria.resource.finish(found, False) is Finish.HEURISTIC_COMMIT


@only_mariadb
def test_a_commit_is_verified_by_its_marker(maria: Maria, monkeypatch: pytest.MonkeyPatch) -> None:
    """
    While a branch's connection is closing, MariaDB may answer OK to XA COMMIT without committing.

    To detect this, each branch writes a marker row, which stays locked until the branch has really finished.
    """
    branch = maria.written()
    branch.prepare()
    (found,) = maria.resource.prepared()
    sql(branch.connection, "DO RELEASE_ALL_LOCKS()")  # as if the connection had closed
    monkeypatch.setattr("coordlib.databases.mariadb.resource._WAIT_AFTER_CLOSE_S", 0.0)
    monkeypatch.setattr(maria.resource, "finish_on", lambda *_: Finish.DONE)
    for commit in (True, False):
        with pytest.raises(ResourceBusy):
            maria.resource.finish(found, commit)
    monkeypatch.undo()
    branch.rollback()


@only_mariadb
def test_an_acknowledged_commit_that_leaves_no_marker_is_a_hazard(
    maria: Maria, monkeypatch: pytest.MonkeyPatch
) -> None:
    def roll_back_instead(*arguments: object) -> Finish:
        maria.end_by_hand("ROLLBACK", branch)
        return Finish.DONE

    branch = maria.written()
    branch.prepare()
    (found,) = maria.resource.prepared()
    sql(branch.connection, "DO RELEASE_ALL_LOCKS()")  # as if the connection had closed
    monkeypatch.setattr("coordlib.databases.mariadb.resource._WAIT_AFTER_CLOSE_S", 0.0)
    monkeypatch.setattr(maria.resource, "finish_on", roll_back_instead)
    assert maria.resource.finish(found, True) is Finish.HAZARD
    monkeypatch.undo()
    branch.rollback()


@only_mariadb
def test_without_markers_a_branch_is_busy_even_if_its_connection_has_released_all_locks(
    maria: Maria, monkeypatch: pytest.MonkeyPatch
) -> None:
    resource = maria.open(has_markers=False)
    branch = maria.written("a", resource)
    branch.prepare()
    (found,) = resource.prepared()
    sql(branch.connection, "DO RELEASE_ALL_LOCKS()")
    monkeypatch.setattr("coordlib.databases.mariadb.resource._WAIT_AFTER_CLOSE_S", 0.0)
    with pytest.raises(ResourceBusy, match="still open"):
        resource.finish(found, True)
    branch.commit()
    assert maria.rows() == ["a"]


@only_mariadb
def test_a_stopped_process_loses_its_prepared_branch_at_the_timeout(maria: Maria) -> None:
    """
    A process that hangs after preparing a branch must not block recovery forever.

    MariaDB closes the idle connection at the timeout, which lets another process finish the branch.
    """
    branch = maria.written()
    branch.prepare()
    elsewhere = maria.open()
    (found,) = elsewhere.prepared()
    with pytest.raises(ResourceBusy):
        elsewhere.finish(found, True)
    assert sql(branch.connection, "SELECT @@wait_timeout") == [(30,)]
    sql(branch.connection, "SET wait_timeout = 1")  # simulate the timeout expiring
    assert retry_while_busy(lambda: elsewhere.finish(found, True)) is Finish.DONE
    assert maria.rows() == ["a"]
    with pytest.raises(maria.driver.OperationalError):
        branch.commit()
    branch.commit()


def test_recovery_ignores_xa_transactions_that_coordlib_did_not_create(maria: Maria) -> None:
    for xid in ("'mine','',7", "X'FF00',X'FF',1129271876", "'0123','4567',1129271876"):
        with maria.connect(autocommit=True) as own:
            sql(own, f"XA START {xid}")
            sql(own, INSERT, xid)
            sql(own, f"XA END {xid}")
            sql(own, f"XA PREPARE {xid}")
            assert (len(maria.prepared()), maria.resource.prepared()) == (1, [])
            sql(own, f"XA ROLLBACK {xid}")


@pytest.mark.parametrize("verb", ["COMMIT", "ROLLBACK"])
@only_mariadb
def test_without_markers_a_branch_is_busy_while_it_is_listed_and_then_a_hazard(maria: Maria, verb: str) -> None:
    """
    coordlib normally uses a marker row to tell whether a finished branch was committed or rolled back.

    With markers disabled, the outcome is unknown once the server no longer lists the branch as prepared. XA calls this
    a heuristic hazard.
    """
    bare = maria.open(has_markers=False)
    branch = maria.written("a", bare)
    branch.prepare()
    (found,) = bare.prepared()
    with pytest.raises(ResourceBusy):
        bare.finish(found, True)
    maria.end_by_hand(verb, branch)
    with pytest.raises(BranchHeuristic) as hazard:
        branch.commit()
    assert hazard.value.finish is Finish.HAZARD
    assert retry_while_busy(lambda: bare.finish(found, False)) is Finish.HAZARD


def test_old_markers_are_pruned(maria: Maria) -> None:
    """
    A committed branch leaves a marker row as proof of the commit. Markers are deleted after a week.

    If a branch is more than a week old, a missing marker therefore proves nothing. The outcome must be reported as
    unknown, not as rolled back.
    """
    orders = maria.open()
    orders.prepared()  # the first use creates the table
    sql(maria.observer, f"DELETE FROM {MARKER_TABLE}")
    bqual = BranchName(orders.tag, node_tag("n1"), 1).pack()
    week = 7 * 24 * 3600 * 1000
    old, kept, new = (join_gtid(ms, 1, 0) for ms in (1_000_000, 1_000_000 + week, 1_000_001 + 2 * week))
    for gtid in (old, kept, new):
        branch = orders.begin(gtid, bqual, lambda: 30.0)
        sql(branch.connection, INSERT, gtid.hex())
        branch.prepare()
        branch.commit()
    bqual = branch.bqual  # with its evidence
    assert orders.finish(PreparedBranch(old, bqual, ""), True) is Finish.ALREADY
    for _ in range(2):
        assert orders.prepared() == []
        assert orders.finish(PreparedBranch(old, bqual, ""), True) is Finish.HAZARD
        assert orders.finish(PreparedBranch(kept, bqual, ""), True) is Finish.HAZARD
        assert orders.finish(PreparedBranch(new, bqual, ""), True) is Finish.ALREADY
        never = PreparedBranch(join_gtid(1_000_002 + 2 * week, 1, 0), bqual, "")
        assert orders.finish(never, True) is Finish.HEURISTIC_ROLLBACK
    sql(maria.observer, f"DELETE FROM {MARKER_TABLE}")


# -- failures


def test_an_error_that_follows_a_one_phase_commit_is_not_taken_for_a_rollback(maria: Maria) -> None:
    """A server that is shutting down may commit and then send an error, while the connection still appears open."""
    branch = maria.written()
    execute = branch._session.execute

    def shutting_down(statement: str) -> Any:
        result = execute(statement)
        if statement.startswith("XA COMMIT"):
            raise maria.driver.OperationalError(1053, "Server shutdown in progress")
        return result

    branch._session.execute = shutting_down
    with pytest.raises(BranchUnknown):
        branch.commit_one_phase()
    assert maria.rows() == ["a"]


def fail_statement(monkeypatch: pytest.MonkeyPatch, prefix: str, error: Exception) -> None:
    """Make every connection raise `error` instead of sending a statement that starts with `prefix`."""
    original = ServerSession.execute

    def execute(session: ServerSession, statement: str) -> Any:
        if statement.startswith(prefix):
            raise error
        return original(session, statement)

    monkeypatch.setattr(ServerSession, "execute", execute)


@pytest.mark.parametrize(
    ("method", "statement", "message"),
    [("prepare", "XA PREPARE", "refused to prepare"), ("commit_one_phase", "XA COMMIT", "did not commit")],
)
def test_a_rollback_that_the_server_reports_at_the_vote_is_a_definite_failure(
    maria: Maria, monkeypatch: pytest.MonkeyPatch, method: str, statement: str, message: str
) -> None:
    fail_statement(monkeypatch, statement, maria.driver.OperationalError(1402, "XA_RBROLLBACK"))
    branch = maria.written()
    with pytest.raises(BranchFailed, match=f"{message}.*XA_RBROLLBACK"):
        getattr(branch, method)()
    assert sql(maria.observer, "SELECT * FROM item FOR UPDATE NOWAIT") == []


def test_a_connection_is_closed_if_its_branch_cannot_begin(maria: Maria, monkeypatch: pytest.MonkeyPatch) -> None:
    """The connection may already have the branch's short timeouts, which must not apply to its next user."""
    maria.begin().rollback()  # the first connection checks the server, which also uses XA START
    fail_statement(monkeypatch, "XA START", maria.driver.OperationalError(1440, "XAER_DUPID"))
    connection = maria.connect()
    with pytest.raises(maria.driver.OperationalError, match="XAER_DUPID"):
        maria.enlist(connection)
    with pytest.raises(maria.driver.Error):
        sql(connection, "SELECT 1")
    connection.close()


def test_a_branch_whose_connection_was_closed_votes_no(maria: Maria) -> None:
    branch = maria.written()
    branch.connection.close()
    with pytest.raises(BranchFailed, match="its connection is lost"):
        branch.prepare()
    assert maria.rows() == []


def test_without_markers_a_lost_prepare_is_not_a_hazard(maria: Maria) -> None:
    branch = maria.written("a", maria.open(has_markers=False))
    maria.cut(branch, "prepare", is_done=False)
    with pytest.raises(maria.driver.OperationalError):
        branch.prepare()
    retry_while_busy(branch.rollback)


@pytest.fixture
def set_read_only(maria: Maria) -> Iterator[Callable[[bool], object]]:
    yield lambda is_read_only: sql(maria.observer, f"SET GLOBAL read_only = {int(is_read_only)}")
    sql(maria.observer, "SET GLOBAL read_only = OFF")


def prepare_and_detach(maria: Maria) -> PreparedBranch:
    with maria.connect() as connection:
        branch = maria.enlist(connection)
        sql(connection, INSERT, "a")
        branch.prepare()
        branch._cancel_timer()
    return PreparedBranch(branch.gtid, branch.bqual, "")


def test_a_demoted_server_neither_lists_nor_finishes_branches(maria: Maria, set_read_only: Any) -> None:
    branch = prepare_and_detach(maria)
    set_read_only(True)
    for work in (maria.resource.prepared, lambda: maria.resource.finish(branch, True)):
        with pytest.raises(ConfigError, match="connect to the primary"):
            work()
    assert len(maria.prepared()) == 1
    set_read_only(False)
    assert retry_while_busy(lambda: maria.resource.finish(branch, True)) is Finish.DONE


def test_a_demoted_server_can_be_read_but_not_written_to(maria: Maria, set_read_only: Any) -> None:
    """The test's user is an administrator, whom the server would allow to write."""
    maria.written().commit_one_phase()
    set_read_only(True)
    branch = maria.begin()
    assert list(sql(branch.connection, "SELECT count(*) FROM item")) == [(1,)]
    assert branch.prepare() is Vote.READ_ONLY
    branch = maria.begin()
    with pytest.raises(Exception, match="READ ONLY"):
        sql(branch.connection, INSERT, "b")
    branch.rollback()
    set_read_only(False)
    branch = maria.begin()
    sql(branch.connection, INSERT, "c")
    branch.commit_one_phase()
    assert maria.rows() == ["a", "c"]


@only_mysql
def test_a_commit_does_not_count_if_the_server_was_demoted_while_it_was_on_its_way(
    maria: Maria, set_read_only: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def demote_and_finish(*arguments: Any) -> Finish:
        set_read_only(True)
        return finish_on(*arguments)

    branch = prepare_and_detach(maria)
    finish_on = maria.resource.finish_on
    monkeypatch.setattr(maria.resource, "finish_on", demote_and_finish)
    with pytest.raises(ConfigError, match="read-only"):
        maria.resource.finish(branch, True)
    monkeypatch.undo()
    set_read_only(False)
    assert maria.resource.finish(branch, True) is Finish.ALREADY


@only_mysql
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_the_connection_that_prepared_a_branch_does_not_finish_it_on_a_demoted_server(
    maria: Maria, set_read_only: Any, end: str
) -> None:
    branch = maria.written()
    branch.prepare()
    set_read_only(True)
    with pytest.raises(ConfigError, match="read-only"):
        getattr(branch, end)()
    assert len(maria.prepared()) == 1
    set_read_only(False)
    getattr(branch, end)()
    assert maria.rows() == (["a"] if end == "commit" else [])


def test_a_callee_that_keeps_its_connection_does_not_commit_on_a_demoted_server(
    maria: Maria, set_read_only: Any
) -> None:
    """The test's user is an administrator, whom MariaDB would allow to commit there."""
    gtid, _, remaining_s = branch_arguments(maria.resource)
    bqual = BranchName(maria.resource.tag, node_tag("n1"), 1, execution=7).pack()
    branch = maria.resource.begin(gtid, bqual, remaining_s)
    sql(branch.connection, INSERT, "a")
    branch.prepare()
    set_read_only(True)
    with pytest.raises(ConfigError, match="read-only"):
        branch.commit()
    assert maria.rows() == []
    set_read_only(False)
    retry_while_busy(branch.commit)
    assert maria.rows() == ["a"]


@only_mysql
def test_a_callee_does_not_vote_yes_for_a_branch_that_a_demoted_server_has_prepared(
    cluster: Cluster, maria: Maria, set_read_only: Any
) -> None:
    def handle(tx: Any) -> None:
        sql(tx.enlist(resource), INSERT, "a")
        set_read_only(True)

    resource = maria.register(cluster, maria.make(has_markers=False))
    with pytest.raises(TransactionAborted, match="read-only"), cluster.transaction():
        services.call(cluster, handle)
    set_read_only(False)
    cluster.close()
    maria.end_by_hand("ROLLBACK")  # recovery would wait for the transaction's timeout


def test_a_branch_that_selects_another_database_leaves_its_marker_where_recovery_looks(maria: Maria) -> None:
    sql(maria.observer, "CREATE DATABASE IF NOT EXISTS tenant")
    assert maria.open("tenant", database="tenant").prepared() == []  # creates a marker table there too
    branch = maria.written()
    sql(branch.connection, "USE tenant")
    branch.prepare()
    branch.commit()
    found = PreparedBranch(branch.gtid, branch.bqual, "")
    assert maria.open().finish(found, True) is Finish.ALREADY


@only_mariadb
def test_a_locked_marker_table_is_not_mistaken_for_a_missing_one(maria: Maria) -> None:
    maria.resource.prepared()  # the first use creates the table
    resource = maria.open(init_command="SET lock_wait_timeout = 0")
    sql(maria.observer, f"LOCK TABLES {MARKER_TABLE} WRITE")
    try:
        with pytest.raises(maria.driver.OperationalError, match="Lock wait timeout"):
            resource.prepared()
    finally:
        sql(maria.observer, "UNLOCK TABLES")
    branch = maria.written("a", resource)
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert maria.rows() == ["a"]


def test_pruning_does_not_wait_for_the_marker_of_a_prepared_branch(maria: Maria) -> None:
    branch = maria.written()
    sql(maria.observer, "DELETE FROM coordlib_tx")
    sql(maria.observer, "INSERT INTO coordlib_tx VALUES (%s, ''), (%s, X'ffffffff')", bytes(16), branch.gtid)
    assert branch.prepare() is Vote.YES
    assert len(maria.resource.prepared()) == 1
    assert not sql(maria.observer, "SELECT 1 FROM coordlib_tx WHERE gtid = %s", bytes(16))
    branch.commit()
    sql(maria.observer, "DELETE FROM coordlib_tx")


def test_a_hung_server_blocks_neither_statements_nor_votes_nor_commits(maria: Maria, clock: Clock) -> None:
    querying, voting, prepared_branch = (maria.written(name) for name in "abc")
    assert prepared_branch.prepare() is Vote.YES
    with stopped(maria.server.pid, clock):
        with pytest.raises(maria.driver.OperationalError):
            querying.connection.cursor().execute("SELECT 1")
        querying.rollback()
        with pytest.raises(BranchFailed):
            voting.prepare()
        with pytest.raises(maria.driver.OperationalError):
            prepared_branch.commit()
    retry_while_busy(prepared_branch.commit)
    assert maria.rows() == ["c"]


# -- checks on first use


@pytest.mark.parametrize(
    ("version", "message"),
    [
        ("10.4.34-MariaDB", "10.5 or later"),
        ("5.7.44-log", "8.0.30 or later"),
        ("8.0.29", "8.0.30 or later"),
        ("5.5.5-10.3.1-MariaDB-log", "10.5 or later"),
    ],
)
@only_mariadb
def test_unsupported_servers_are_refused(maria: Maria, version: str, message: str) -> None:
    """Before version 10.5, MariaDB rolled back a prepared branch when its connection closed."""

    def connect() -> Any:
        connection = maria.connect()
        query = connection.query

        def answer(statement: str | bytes, unbuffered: bool = False) -> Any:
            text = statement.decode() if isinstance(statement, bytes) else statement
            return query(text.replace("VERSION()", f"'{version}'"), unbuffered)

        vars(connection)["query"] = answer
        return connection

    with pytest.raises(ConfigError, match=message):
        maria.begin(opened(MariaDB("stock", connect=connect)))


@pytest.mark.slow
@pytest.mark.skipif(not GALERA.exists(), reason="Galera is not installed: apt-get install galera-4")
def test_a_server_with_galera_is_refused() -> None:
    """Galera does not support XA transactions."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    settings = {
        "wsrep-on": "ON",
        "wsrep-provider": GALERA,
        "wsrep-cluster-address": "gcomm://",
        "wsrep-node-address": "127.0.0.1",
        "wsrep-provider-options": f"gmcast.listen_addr=tcp://127.0.0.1:{port};gcache.size=1M",
        "binlog-format": "ROW",
        "innodb-autoinc-lock-mode": 2,
    }
    server = MariaDBServer(*(f"--{name}={value}" for name, value in settings.items()))
    with server, pytest.raises(ConfigError, match="Galera"):
        opened(MariaDB("stock", **server.options("mysql"), is_durable=False)).prepared()


def test_a_replica_is_refused(maria: Maria, set_read_only: Any) -> None:
    set_read_only(True)
    with pytest.raises(ConfigError, match="primary"):
        maria.open().prepared()


def test_missing_settings_and_privileges_are_named(maria: Maria) -> None:
    with pytest.raises(ConfigError, match="innodb_flush_log_at_trx_commit = 2"):
        maria.open(is_durable=True).prepared()
    with pytest.raises(ConfigError, match="no database selected"):
        maria.open(database="").prepared()
    sql(maria.observer, "CREATE USER clerk")
    if maria.is_mysql:
        sql(maria.observer, "GRANT XA_RECOVER_ADMIN ON *.* TO clerk")
    sql(maria.observer, "GRANT SELECT ON shop.item TO clerk")
    sql(maria.observer, f"DROP TABLE IF EXISTS {MARKER_TABLE}")
    with pytest.raises(ConfigError, match=f"CREATE TABLE IF NOT EXISTS shop.{MARKER_TABLE}"):
        maria.open(user="clerk").prepared()
    maria.open(user="clerk", has_markers=False).prepared()
    maria.open().prepared()
    maria.open(init_command="SET SESSION TRANSACTION READ ONLY").prepared()
    for granted, missing in [("SELECT", "INSERT"), ("INSERT", "DELETE")]:
        sql(maria.observer, f"GRANT {granted} ON {MARKER_TABLE} TO clerk")
        with pytest.raises(ConfigError, match=f"{missing} command denied") as caught:
            maria.open(user="clerk").prepared()
    sql(maria.observer, caught.value.message.partition("administrator: ")[2])
    maria.open(user="clerk").prepared()
    sql(maria.observer, "DROP USER clerk")


@only_mysql
def test_the_error_and_doctor_give_the_statements_that_make_mysql_safe(
    maria: Maria, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COORDLIB_TRANSACTION_TIMEOUT")  # with any setting, `doctor` would check the cluster too

    def doctor(exit_code: int) -> str:
        assert main(["doctor", "--database", maria.url.replace("root@", "owner@")]) == exit_code
        return capsys.readouterr().out

    defaults = "SET GLOBAL sync_binlog = 0, GLOBAL innodb_flush_log_at_trx_commit = 2, GLOBAL xa_detach_on_prepare = ON"
    for statement in ("CREATE USER owner", "GRANT ALL ON shop.* TO owner", "SET GLOBAL xa_detach_on_prepare = OFF"):
        sql(maria.observer, statement)
    for statement in ("DROP USER owner", "RESET PERSIST", defaults):
        maria.stack.callback(sql, maria.observer, statement)
    with closing(DatabaseView("unprivileged", lambda: maria.connect(user="owner"), 60)) as view:
        view.read()  # a projection never prepares
    with pytest.raises(ConfigError) as caught:
        maria.open("shop", user="owner", is_durable=True).prepared()
    assert f"FAIL database: {caught.value.message}" in doctor(1)
    fixes = re.findall(r"SET PERSIST \w+ = \w+|GRANT .*'", caught.value.message)
    assert len(fixes) == 4
    for statement in fixes:
        sql(maria.observer, statement)
    assert re.search("ok   database: 'shop'.*coordlib_tx", doctor(0))


@only_mysql
def test_a_session_that_would_keep_its_prepared_branch_is_refused(maria: Maria) -> None:
    with maria.connect(init_command="SET xa_detach_on_prepare = OFF") as own, pytest.raises(ConfigError, match="= ON"):
        maria.enlist(own)


@pytest.mark.parametrize("pool_event", ["connect", "reset"])
def test_a_hung_server_does_not_block_the_statements_of_sqlalchemys_pool(
    cluster: Cluster, maria: Maria, clock: Clock, pool_event: str
) -> None:
    """The pool sets a connection up before its branch begins, and resets it after the branch has ended."""
    app, test_thread, errors = Application(cluster, maria, ""), threading.current_thread(), []

    def run_statement(connection: Any, record: object, state: object = None) -> None:
        if threading.current_thread() is test_thread:  # recovery connects too
            with stopped(maria.server.pid, clock), pytest.raises(maria.driver.OperationalError) as caught:
                sql(connection, "SELECT 1")
            errors.append(caught.value)
            raise caught.value

    app.resource.prepared()  # this checks the server on a connection of its own
    event.listen(app.engine, pool_event, run_statement)
    with suppress(OperationalError), cluster.transaction(), app.session() as session:
        save(session, "a")
    assert (len(errors), maria.rows()) == (1, ["a"] if pool_event == "reset" else [])


def test_a_connection_that_does_not_decode_text_is_refused(maria: Maria) -> None:
    with closing(opened(maria.make(use_unicode=False))) as resource, pytest.raises(ConfigError, match="use_unicode"):
        resource.prepared()


def test_other_drivers_are_refused() -> None:
    with pytest.raises(FlavourError, match="including the asynchronous ones"):
        opened(MariaDB("stock", connect=object)).prepared()


@pytest.mark.parametrize(
    ("read_only", "innodb_read_only", "expected"),
    [("0", 0, 0), ("1", 0, 1), ("0", 1, 1), ("'OFF'", 0, 0), ("'ON'", 0, 1), ("'NO_LOCK_NO_ADMIN'", 0, 1)],
)
def test_every_form_of_read_only_is_understood(
    maria: Maria, read_only: str, innodb_read_only: int, expected: int
) -> None:
    """MariaDB 12 reports a word, and a reader of Aurora sets only `innodb_read_only`."""
    condition = MYSQL_IS_READ_ONLY.replace("@@read_only", read_only).replace(
        "@@innodb_read_only", str(innodb_read_only)
    )
    assert sql(maria.observer, f"SELECT {condition}") == [(expected,)]
