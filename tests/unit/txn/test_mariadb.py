"""MariaDB as a resource, with a real server."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import pymysql
import pytest
from pymysql.cursors import DictCursor

from coordlib.errors import ConfigError, FlavourError, InvariantViolation, UsageError
from coordlib.testing.databases import MariaDBServer
from coordlib.txn.branches import (
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Finish,
    PreparedBranch,
    Vote,
)
from coordlib.txn.gtid import BranchName, cluster_tag, join_gtid, node_tag
from coordlib.txn.resources.common import ResourceBusy
from coordlib.txn.resources.mariadb import MARKER_TABLE, MariaDB, MariaDBBranch
from tests.unit.txn.conftest import Clock, Names, stopped

T = TypeVar("T")
GALERA = Path("/usr/lib/galera/libgalera_smm.so")
if TYPE_CHECKING:
    Connection = pymysql.connections.Connection[Any]  # generic only in its stubs


def _sql(connection: Connection, text: str, *parameters: object) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(text, parameters)
        return cursor.fetchall()


@pytest.fixture
def look(mariadb_server: MariaDBServer) -> Iterator[Connection]:
    """An observer's connection. Before and after each test the table is empty and nothing is prepared."""

    def connect() -> Connection:
        connection: Connection = pymysql.connect(**mariadb_server.options(), autocommit=True)
        return connection

    with connect() as connection:
        _sql(connection, "CREATE DATABASE IF NOT EXISTS shop")
        _sql(connection, "USE shop")
        _sql(
            connection,
            "CREATE TABLE IF NOT EXISTS account (name VARCHAR(99) PRIMARY KEY, amount INT NOT NULL)",
        )
        _sql(connection, "DELETE FROM account")
        yield connection
    with connect() as connection:
        left = _sql(connection, "XA RECOVER FORMAT='SQL'")
        for *_, xid in left:
            _sql(connection, f"XA ROLLBACK {xid}")
        assert left == ()


@pytest.fixture
def options(mariadb_server: MariaDBServer) -> dict[str, Any]:
    return {**mariadb_server.options("shop"), "is_durable": False}


@pytest.fixture
def stock(options: dict[str, Any], names: Names, look: Connection) -> Iterator[MariaDB]:
    with contextlib.closing(MariaDB("stock", **options)) as resource:
        resource.open(names.cluster)
        yield resource


def _begin(resource: MariaDB, names: Names) -> MariaDBBranch:
    return resource.begin(names.gtid(), names.bqual(resource.name), names.remaining_s)


def _written(resource: MariaDB, names: Names, name: str = "a") -> MariaDBBranch:
    branch = _begin(resource, names)
    _sql(branch.connection, "INSERT INTO account VALUES (%s, 1)", name)
    return branch


def _connect(options: dict[str, Any], **more: Any) -> Connection:
    parameters = {name: value for name, value in options.items() if name != "is_durable"}
    connection: Connection = pymysql.connect(**parameters, **more)
    return connection


def _thread(connection: Connection) -> int:
    return connection.thread_id()  # type: ignore[no-any-return, no-untyped-call]


def _rows(look: Connection) -> list[str]:
    return [name for (name,) in _sql(look, "SELECT name FROM account ORDER BY name")]


def _until_detached(work: Callable[[], T]) -> T:
    """Repeat a call until the branch's connection counts as closed."""
    while True:
        try:
            return work()
        except ResourceBusy:
            continue


def test_only_a_committed_branch_leaves_a_marker(stock: MariaDB, names: Names, look: Connection) -> None:
    committed, rolled_back = _written(stock, names, "a"), _written(stock, names, "b")
    committed.prepare()
    rolled_back.prepare()
    committed.commit()
    rolled_back.rollback()
    assert [_markers(look, committed), _markers(look, rolled_back)] == [1, 0]


def _markers(look: Connection, branch: MariaDBBranch) -> int:
    return int(_sql(look, f"SELECT COUNT(*) FROM {MARKER_TABLE} WHERE gtid = %s", branch._gtid)[0][0])


def test_a_branch_seems_read_only_until_a_statement_may_write(stock: MariaDB, names: Names) -> None:
    """The guess comes from the first word of each statement. The vote does not depend on it."""
    branch = _begin(stock, names)
    assert branch.seems_read_only
    _sql(branch.connection, "select count(*) from account")
    assert branch.seems_read_only
    assert branch.prepare() is Vote.READ_ONLY
    branch = _written(stock, names)
    assert not branch.seems_read_only
    branch.rollback()


@pytest.mark.parametrize(
    ("statement", "vote"),
    [
        ("SELECT * FROM account FOR UPDATE", Vote.READ_ONLY),
        ("UPDATE account SET amount = 5 WHERE name = 'nobody'", Vote.READ_ONLY),
        ("SELECT name, COUNT(*) FROM account GROUP BY name ORDER BY 2", Vote.READ_ONLY),
        ("DELETE FROM account", Vote.YES),
        ("UPDATE account SET amount = 5", Vote.YES),
        ("REPLACE INTO account VALUES ('z', 3)", Vote.YES),
        ("INSERT INTO account SELECT 'b', amount FROM account", Vote.YES),
    ],
)
def test_a_branch_that_only_read_ends_with_its_vote(
    stock: MariaDB, names: Names, look: Connection, statement: str, vote: Vote
) -> None:
    """The server's counters of written rows tell it, not the statements."""
    _sql(look, "INSERT INTO account VALUES ('z', 1)")
    branch = _begin(stock, names)
    _sql(branch.connection, statement)
    assert branch.prepare() is vote
    assert len(stock.prepared()) == (vote is Vote.YES)
    branch.rollback()


def test_a_rollback_to_an_earlier_savepoint_clears_an_error(
    stock: MariaDB, names: Names, look: Connection
) -> None:
    """A savepoint from after the error does not."""
    branch = _begin(stock, names)
    connection = branch.connection
    for text in ("SAVEPOINT early", "INSERT INTO account VALUES ('a', 1)"):
        _sql(connection, text)
    with pytest.raises(pymysql.IntegrityError):
        _sql(connection, "INSERT INTO account VALUES ('a', 2)")
    _sql(connection, "savepoint `late`")
    _sql(connection, "ROLLBACK TO SAVEPOINT late")
    assert branch._watch.problem() is not None
    _sql(connection, "rollback work to early")
    _sql(connection, "INSERT INTO account VALUES ('b', 1)")
    _sql(connection, "RELEASE SAVEPOINT early")
    assert branch.prepare() is Vote.YES
    branch.commit()
    assert _rows(look) == ["b"]


@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK", "CREATE TABLE t (i INT)", "BEGIN"])
def test_the_server_refuses_statements_that_end_the_transaction(
    stock: MariaDB, names: Names, look: Connection, statement: str
) -> None:
    """This counts as an error, so the branch votes NO."""
    branch = _written(stock, names)
    with pytest.raises(
        pymysql.OperationalError, match=r"XAER_RMFAIL.*: leave BEGIN, COMMIT and ROLLBACK to the block"
    ):
        _sql(branch.connection, statement)
    with pytest.raises(BranchFailed):
        branch.prepare()
    assert _rows(look) == []


def test_the_victim_of_a_deadlock_votes_no(stock: MariaDB, names: Names, look: Connection) -> None:
    """The error counts as a conflict: the transaction may succeed the next time."""
    _sql(look, "INSERT INTO account VALUES ('a', 1), ('b', 1)")
    branches = [_begin(stock, names), _begin(stock, names)]
    errors: dict[int, pymysql.MySQLError] = {}
    for branch, name in zip(branches, "ab", strict=True):
        _sql(branch.connection, "UPDATE account SET amount = 2 WHERE name = %s", name)

    def other(position: int, name: str) -> None:
        try:
            _sql(branches[position].connection, "UPDATE account SET amount = 3 WHERE name = %s", name)
        except pymysql.MySQLError as exc:
            errors[position] = exc

    threads = [threading.Thread(target=other, args=pair) for pair in ((0, "b"), (1, "a"))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    ((victim, error),) = errors.items()
    assert stock.is_conflict(error)
    with pytest.raises(BranchFailed) as failed:
        branches[victim].prepare()
    assert stock.is_conflict(failed.value)
    assert branches[1 - victim].prepare() is Vote.YES
    branches[1 - victim].commit()
    assert not stock.is_conflict(ValueError("x"))


def test_timeouts_are_only_shortened_and_then_restored(
    options: dict[str, Any], stock: MariaDB, names: Names, look: Connection
) -> None:
    """Shorter ones of the application stay, and so do its connection's other settings."""
    question = (
        "SELECT @@innodb_lock_wait_timeout AS a, @@lock_wait_timeout AS b, @@max_statement_time AS c, "
        "@@wait_timeout AS d"
    )
    with _connect(options, cursorclass=DictCursor) as own:
        _sql(own, "SET innodb_lock_wait_timeout = 3")
        before = _sql(own, question)
        own.commit()
        branch = stock.enlist(own, names.gtid(), names.bqual("stock"), names.remaining_s)
        assert _sql(own, question) == [{"a": 3, "b": 30, "c": 30.0, "d": 30}]
        _sql(own, "INSERT INTO account VALUES ('a', 1)")
        branch.prepare()
        branch.commit()
        assert _sql(own, question) == before
        assert own.cursorclass is DictCursor
    assert _rows(look) == ["a"]


def test_some_connections_cannot_be_enlisted(options: dict[str, Any], stock: MariaDB, names: Names) -> None:
    """Those in a transaction, or of another kind."""
    arguments = (names.gtid(), names.bqual("stock"), names.remaining_s)
    with _connect(options) as own:
        _sql(own, "SELECT * FROM account")
        with pytest.raises(UsageError, match="in a transaction of its own"):
            stock.enlist(own, *arguments)
    with pytest.raises(FlavourError):
        stock.enlist(object(), *arguments)  # type: ignore[arg-type]
    with pytest.raises(InvariantViolation):
        stock.begin(names.gtid(), names.bqual("another"), names.remaining_s)
    with pytest.raises(UsageError, match="autocommit"):
        MariaDB("x", autocommit=False)


# -- recovery


def test_a_branch_on_an_open_connection_is_busy(stock: MariaDB, names: Names, look: Connection) -> None:
    """The server answers "unknown XID" for it, as for an ended one."""
    branch = _written(stock, names)
    branch.prepare()
    (found,) = stock.prepared()
    searching = stock._with_connection(lambda connection: connection)
    for commit in (True, False):
        with pytest.raises(ResourceBusy):
            stock.finish(found, commit)
    assert searching.open  # for the next branch of the search
    branch.commit()
    assert stock.finish(found, True) is Finish.ALREADY
    assert stock.finish(found, False) is Finish.HEURISTIC_COMMIT


def test_a_commit_is_verified_by_its_marker(
    stock: MariaDB, names: Names, look: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server may answer OK without committing, while the branch's connection closes. Then the row is still locked."""
    branch = _written(stock, names)
    branch.prepare()
    (found,) = stock.prepared()
    _sql(branch.connection, "DO RELEASE_ALL_LOCKS()")  # as if the connection had closed
    monkeypatch.setattr("coordlib.txn.resources.mariadb._DETACHED_S", 0.0)
    monkeypatch.setattr(stock, "_finish_on", lambda *_: Finish.DONE)
    for commit in (True, False):
        with pytest.raises(ResourceBusy):
            stock.finish(found, commit)
    monkeypatch.undo()
    branch.rollback()


def test_another_process_finishes_the_branch_of_a_dead_one(
    options: dict[str, Any], stock: MariaDB, names: Names, look: Connection
) -> None:
    """Any process with the resource can."""
    branch = _written(stock, names)
    branch.prepare()
    branch.connection._force_close()  # type: ignore[attr-defined]
    with contextlib.closing(MariaDB("stock", **options)) as elsewhere:
        elsewhere.open(names.cluster)
        (found,) = elsewhere.prepared()
        assert _until_detached(lambda: elsewhere.finish(found, True)) is Finish.DONE
        assert elsewhere.finish(found, True) is Finish.ALREADY
    assert _rows(look) == ["a"]
    branch.commit()  # the first process was only slow, and finds the branch committed


def test_a_stopped_process_loses_its_prepared_branch_at_the_timeout(
    options: dict[str, Any], stock: MariaDB, names: Names, look: Connection
) -> None:
    """The server ends the session, so that others can finish the branch. The process itself then finds it finished."""
    branch = _written(stock, names)
    branch.prepare()
    with contextlib.closing(MariaDB("stock", **options)) as elsewhere:
        elsewhere.open(names.cluster)
        (found,) = elsewhere.prepared()
        with pytest.raises(ResourceBusy):
            elsewhere.finish(found, True)
        assert _sql(branch.connection, "SELECT @@wait_timeout") == ((30,),)
        _sql(branch.connection, "SET wait_timeout = 1")  # the time passes
        assert _until_detached(lambda: elsewhere.finish(found, True)) is Finish.DONE
    assert _rows(look) == ["a"]
    with pytest.raises(pymysql.OperationalError):
        branch.commit()
    branch.commit()


def test_recovery_finds_only_branches_of_its_cluster_and_resource(
    options: dict[str, Any], stock: MariaDB, names: Names, look: Connection
) -> None:
    """It ignores other clusters and resources, and transactions that people have prepared."""
    ours = _written(stock, names, "ours")
    ours.prepare()
    foreign: list[tuple[MariaDB, MariaDBBranch]] = []
    for resource, cluster in (("stock", cluster_tag(b"other")), ("orders", names.cluster)):
        other = MariaDB(resource, **options)
        other.open(cluster)
        branch = other.begin(names.gtid(), names.bqual(resource), names.remaining_s)
        _sql(branch.connection, "INSERT INTO account VALUES (%s, 1)", f"{resource}{len(foreign)}")
        branch.prepare()
        foreign.append((other, branch))
    people = []
    for xid in ("'mine','',7", "X'FF00',X'FF',1129271876", "'0123','4567',1129271876"):
        own = _connect(options, autocommit=True)
        people.append((own, xid))
        _sql(own, f"XA START {xid}")
        _sql(own, "INSERT INTO account VALUES (%s, 1)", xid)
        _sql(own, f"XA END {xid}")
        _sql(own, f"XA PREPARE {xid}")
    assert [found.bqual for found in stock.prepared()] == [ours.bqual]
    for own, xid in people:
        _sql(own, f"XA ROLLBACK {xid}")
        own.close()
    for other, branch in foreign:
        branch.rollback()
        other.close()
    ours.rollback()


@pytest.mark.parametrize("decided", ["COMMIT", "ROLLBACK"])
@pytest.mark.parametrize("has_markers", [True, False])
def test_a_branch_that_was_ended_by_hand(
    options: dict[str, Any], names: Names, look: Connection, decided: str, has_markers: bool
) -> None:
    """If it ended as decided, nothing is reported. Otherwise it is a heuristic outcome; without markers, a hazard."""
    with contextlib.closing(MariaDB("stock", **options, has_markers=has_markers)) as stock:
        stock.open(names.cluster)
        branch = _written(stock, names)
        branch.prepare()
        (found,) = stock.prepared()
        _sql(branch.connection, f"XA {decided} {branch._xid}")
        if not has_markers:
            with pytest.raises(BranchHeuristic) as hazard:
                branch.commit()
            assert hazard.value.finish is Finish.HAZARD
            assert _until_detached(lambda: stock.finish(found, False)) is Finish.HAZARD
            return
        agreed, otherwise = (
            (branch.commit, branch.rollback) if decided == "COMMIT" else (branch.rollback, branch.commit)
        )
        with pytest.raises(BranchHeuristic) as heuristic:
            otherwise()
        assert heuristic.value.finish is (
            Finish.HEURISTIC_COMMIT if decided == "COMMIT" else Finish.HEURISTIC_ROLLBACK
        )
        assert branch._state == "ended"
        agreed()
        assert stock.finish(found, decided == "COMMIT") is Finish.ALREADY


def test_without_markers_a_held_branch_is_busy(
    options: dict[str, Any], names: Names, look: Connection
) -> None:
    """The server still lists it."""
    with contextlib.closing(MariaDB("stock", **options, has_markers=False)) as stock:
        stock.open(names.cluster)
        branch = _written(stock, names)
        branch.prepare()
        (found,) = stock.prepared()
        with pytest.raises(ResourceBusy):
            stock.finish(found, True)
        branch.commit()


def test_old_markers_are_pruned(stock: MariaDB, names: Names, look: Connection) -> None:
    """After a week a missing marker no longer means "rolled back", but a hazard."""
    _sql(look, f"DELETE FROM {MARKER_TABLE}")
    bqual = BranchName(stock.tag, node_tag("n1"), 1).pack()
    week = 7 * 24 * 3600 * 1000
    old, kept, new = (join_gtid(ms, 1, 0) for ms in (1_000_000, 1_000_000 + week, 1_000_001 + 2 * week))
    for gtid in (old, kept, new):
        branch = stock.begin(gtid, bqual, names.remaining_s)
        _sql(branch.connection, "INSERT INTO account VALUES (%s, 1)", gtid.hex())
        branch.commit_one_phase()
    assert stock.finish(PreparedBranch(old, bqual, ""), True) is Finish.ALREADY
    for _ in range(2):
        assert stock.prepared() == []
        assert stock.finish(PreparedBranch(old, bqual, ""), True) is Finish.HAZARD
        assert stock.finish(PreparedBranch(kept, bqual, ""), True) is Finish.HAZARD
        assert stock.finish(PreparedBranch(new, bqual, ""), True) is Finish.ALREADY
        never = PreparedBranch(join_gtid(1_000_002 + 2 * week, 1, 0), bqual, "")
        assert stock.finish(never, True) is Finish.HEURISTIC_ROLLBACK
    _sql(look, f"DELETE FROM {MARKER_TABLE}")


# -- failures


def test_a_prepared_branch_survives_a_server_crash(
    mariadb_server: MariaDBServer, stock: MariaDB, names: Names
) -> None:
    """After the restart it commits over a new connection."""
    branch = _written(stock, names)
    assert branch.prepare() is Vote.YES
    mariadb_server.restart()
    assert len(stock.prepared()) == 1
    with pytest.raises(pymysql.OperationalError):
        branch.commit()  # on a lost connection
    _until_detached(branch.commit)
    with pymysql.connect(**mariadb_server.options("shop")) as look:
        assert _rows(look) == ["a"]


def _cut(branch: MariaDBBranch, look: Connection, at: str, *, is_done: bool) -> None:
    """Ends a connection's session at one statement, before the server gets it or after it has run."""

    connection = branch.connection
    original = pymysql.connections.Connection.query

    def query(sql: str | bytes, unbuffered: bool = False) -> int:
        text = sql.decode() if isinstance(sql, bytes) else sql
        if not text.startswith(at):
            return original(connection, sql, unbuffered)
        if is_done:
            original(connection, sql, unbuffered)
        _sql(look, "KILL %s", _thread(connection))
        return original(connection, "SELECT 1" if is_done else sql, unbuffered)

    branch._watch.end()
    connection.query = query  # type: ignore[method-assign]
    branch._watch.end = lambda: None  # type: ignore[method-assign]


def test_a_one_phase_commit_with_an_unknown_outcome(
    options: dict[str, Any], names: Names, look: Connection
) -> None:
    """Without markers, the error claims neither success nor failure."""
    with contextlib.closing(MariaDB("stock", **options, has_markers=False)) as stock:
        stock.open(names.cluster)
        branch = _written(stock, names)
        _cut(branch, look, "XA COMMIT", is_done=True)
        with pytest.raises(BranchUnknown):
            branch.commit_one_phase()


def test_a_server_that_hangs_does_not_block_its_callers(
    stock: MariaDB, names: Names, look: Connection, clock: Clock, mariadb_server: MariaDBServer
) -> None:
    """
    Neither in a statement, nor in the vote, nor in the commit. An unprepared branch rolls back when the server goes
    on.
    """
    server = mariadb_server._process
    assert server is not None
    asking, voting, promised = (_written(stock, names, name) for name in "abc")
    assert promised.prepare() is Vote.YES
    with stopped(server.pid, clock):
        with pytest.raises(pymysql.OperationalError):
            asking.connection.cursor().execute("SELECT 1")
        asking.rollback()
        with pytest.raises(BranchFailed):
            voting.prepare()
        with pytest.raises(pymysql.OperationalError):
            promised.commit()
    _until_detached(promised.commit)
    assert _rows(look) == ["c"]


# -- checks at registration


@pytest.mark.parametrize(
    ("version", "message"),
    [
        ("10.4.34-MariaDB", "10.5 or later"),
        ("8.0.36", "not MySQL"),
        ("5.5.5-10.3.1-MariaDB-log", "10.5 or later"),
    ],
)
def test_unsupported_servers_are_refused(
    options: dict[str, Any],
    names: Names,
    look: Connection,
    monkeypatch: pytest.MonkeyPatch,
    version: str,
    message: str,
) -> None:
    """Before 10.5 a prepared branch was rolled back with its connection."""
    resource = MariaDB("stock", **options)
    original = resource._connect

    def connect() -> Connection:
        connection = original()
        query = connection.query

        def answer(sql: str | bytes, unbuffered: bool = False) -> int:
            text = sql.decode() if isinstance(sql, bytes) else sql
            return query(text.replace("VERSION()", f"'{version}'"), unbuffered)

        connection.query = answer  # type: ignore[method-assign]
        return connection

    monkeypatch.setattr(resource, "_connect", connect)
    with pytest.raises(ConfigError, match=message):
        resource.open(names.cluster)


@pytest.mark.skipif(not GALERA.exists(), reason="Galera is not installed: apt-get install galera-4")
def test_a_server_with_galera_is_refused(names: Names) -> None:
    """It has no XA transactions. Before, every transaction failed."""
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
        MariaDB("stock", **server.options("mysql"), is_durable=False).open(names.cluster)


def test_a_replica_is_refused(options: dict[str, Any], names: Names, look: Connection) -> None:
    _sql(look, "SET GLOBAL read_only = ON")
    try:
        with pytest.raises(ConfigError, match="primary"):
            MariaDB("stock", **options).open(names.cluster)
    finally:
        _sql(look, "SET GLOBAL read_only = OFF")


def test_missing_settings_and_privileges_are_named(
    options: dict[str, Any], names: Names, look: Connection
) -> None:
    """Each message says what to set or to run, and which argument works without it."""
    with pytest.raises(ConfigError, match="innodb_flush_log_at_trx_commit = 2"):
        MariaDB("stock", **{**options, "is_durable": True}).open(names.cluster)
    without_database: dict[str, Any] = {**options, "database": None}
    with pytest.raises(ConfigError, match="no database selected"):
        MariaDB("stock", **without_database).open(names.cluster)
    _sql(look, "CREATE OR REPLACE USER clerk IDENTIFIED BY ''")
    _sql(look, "GRANT SELECT ON shop.account TO clerk")
    _sql(look, f"DROP TABLE IF EXISTS {MARKER_TABLE}")
    with pytest.raises(ConfigError, match=f"CREATE TABLE IF NOT EXISTS shop.{MARKER_TABLE}"):
        MariaDB("stock", **{**options, "user": "clerk"}).open(names.cluster)
    without = MariaDB("stock", **{**options, "user": "clerk"}, has_markers=False)
    without.open(names.cluster)
    without.close()
    _sql(look, "DROP USER clerk")


def test_a_connection_is_useless_after_its_transaction(
    stock: MariaDB, names: Names, look: Connection
) -> None:
    """It and its cursors refuse statements, also while the next transaction has the same session."""
    branch = _begin(stock, names)
    kept, cursor = branch.connection, branch.connection.cursor()
    session = _sql(kept, "SELECT CONNECTION_ID()")
    branch.rollback()
    second = _written(stock, names, "in time")
    assert _sql(second.connection, "SELECT CONNECTION_ID()") == session
    for late in (kept.cursor(), cursor):
        with pytest.raises(pymysql.ProgrammingError, match="lent to a transaction that has ended"):
            late.execute("INSERT INTO account VALUES ('late', 1)")
    kept.close()
    second.commit_one_phase()
    assert _rows(look) == ["in time"]
