"""Check that an unresponsive database server does not block callers beyond the transaction's timeout."""

from __future__ import annotations

import asyncio
import os
import socket
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pymysql
import pytest

from coordlib.databases import watchdog as module
from coordlib.databases.mariadb.resource import MariaDB
from coordlib.databases.postgresql.resource import PostgreSQL
from coordlib.databases.sqlite import SQLite
from coordlib.databases.watchdog import Watchdog
from coordlib.txn.branches import BranchFailed, Vote
from tests.support.databases import Clock, Postgres, branch_arguments, opened, retry_while_busy, stopped
from tests.support.forking import in_child
from tests.support.programs import until


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours, theirs


def test_a_socket_is_shut_down_at_its_timeout(pair: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = pair
    watchdog = Watchdog()
    watchdog.watch(ours.fileno(), 0)
    assert ours.recv(1) == b""
    assert theirs.recv(1) == b""
    until(lambda: not watchdog._watched)


def test_unwatched_sockets_and_reused_descriptors_are_not_shut_down(pair: tuple[socket.socket, socket.socket]) -> None:
    ours, theirs = pair
    watchdog = Watchdog()
    number = watchdog.watch(ours.fileno(), 3600)
    watchdog.unwatch(number)
    watchdog.unwatch(number)
    assert watchdog._watched == {}
    with socket.socket() as reused, open(os.devnull) as file:
        watched = module._Socket(reused.fileno())
        for other in (ours, file):
            os.dup2(other.fileno(), reused.fileno())
            assert watched.expire() is None
    theirs.send(b"x")
    assert ours.recv(1) == b"x"


def test_a_socket_with_an_unread_answer_is_shut_down_later(
    pair: tuple[socket.socket, socket.socket], clock: Clock
) -> None:
    """
    A server that has replied is healthy, so its socket gets a grace period after the timeout.

    The committing thread may have had no chance to read the reply, because it is waiting for another server.
    """
    healthy, server = pair
    silent, other_server = socket.socketpair()
    with silent, other_server:
        watchdog = Watchdog()
        server.send(b"x")
        watchdog.watch(healthy.fileno(), 1)
        watchdog.watch(silent.fileno(), 1)
        clock.now += 1
        assert silent.recv(1) == b""
        healthy.send(b"y")
        assert server.recv(1) == b"y"
        clock.now += module.GRACE_SECONDS
        assert server.recv(1) == b""


@pytest.mark.parametrize("phase", ["prepare", "commit_one_phase", "rollback"])
def test_a_server_that_hangs_before_the_vote_fails_the_branch(postgres: Postgres, clock: Clock, phase: str) -> None:
    branch = postgres.written()
    with stopped(postgres.session_of(branch.connection), clock):
        if phase == "rollback":
            branch.rollback()
        else:
            with pytest.raises(BranchFailed, match="failed"):
                getattr(branch, phase)()
    assert branch.connection.closed
    assert postgres.rows() == []


def test_a_server_that_hangs_in_a_statement_does_not_block_its_caller(postgres: Postgres, clock: Clock) -> None:
    branch = postgres.written()
    with stopped(postgres.session_of(branch.connection), clock), pytest.raises(psycopg.OperationalError):
        branch.connection.execute("SELECT 1")
    branch.rollback()

    async def check() -> None:
        branch = await postgres.abegin()
        await branch.connection.execute("INSERT INTO item VALUES ('b')")
        with stopped(branch.connection.info.backend_pid, clock), pytest.raises(BranchFailed):
            await branch.aprepare()

    asyncio.run(check())


def test_a_commit_can_be_retried_if_the_server_hangs_after_the_vote(postgres: Postgres, clock: Clock) -> None:
    branch = postgres.written()
    assert branch.prepare() is Vote.YES
    with stopped(postgres.session_of(branch.connection), clock), pytest.raises(psycopg.OperationalError):
        branch.commit()
    retry_while_busy(branch.commit)
    assert postgres.rows() == ["a"]


def test_connecting_to_a_silent_server_times_out(short_tmp_path: Any) -> None:
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(short_tmp_path / ".s.PGSQL.5432"))
        listening.listen()
        orders = PostgreSQL("orders", f"host={short_tmp_path} dbname=shop user=me", connect_timeout=1)
        stock = MariaDB("stock", unix_socket=listening.getsockname(), user="me", connect_timeout=1)
        with ThreadPoolExecutor(2) as pool:
            openings = [pool.submit(resource.prepared) for resource in (opened(orders), opened(stock))]
        assert isinstance(openings[0].exception(), psycopg.OperationalError)
        assert isinstance(openings[1].exception(), pymysql.OperationalError)
    assert PostgreSQL("orders", "dbname=shop")._parameters == {"connect_timeout": 5}
    assert PostgreSQL("orders", "dbname=shop connect_timeout=9")._parameters == {}


@pytest.mark.parametrize("kind", [PostgreSQL, MariaDB])
def test_a_slow_connect_function_times_out_and_its_late_connection_is_closed(kind: Any) -> None:
    may_connect, is_closed = threading.Event(), threading.Event()

    class Late(kind):  # type: ignore[misc]
        def _close(self, connection: object) -> None:
            is_closed.set()

    resource = Late("db", connect=may_connect.wait, connect_timeout=0.01)
    with pytest.raises((psycopg.OperationalError, pymysql.OperationalError), match="timed out"):
        resource.begin(*branch_arguments(resource))
    may_connect.set()
    is_closed.wait()


def test_after_the_timeout_no_further_idle_connection_is_tried(postgres: Postgres, clock: Clock) -> None:
    """If the server has hung, every idle connection that is tried adds to the wait."""
    branches = [postgres.begin() for _ in range(3)]
    newest = postgres.session_of(branches[-1].connection)
    for branch in branches:
        branch.rollback()
    gtid, bqual, _ = branch_arguments(postgres.resource)

    def remaining_s() -> float:
        """Let the time run out when the connection to the hung server is lost."""
        return 0 if branches[-1].connection.closed else 1

    with stopped(newest, clock), ThreadPoolExecutor(1) as pool:
        beginning = pool.submit(postgres.resource.begin, gtid, bqual, remaining_s)
        while not wait([beginning], 0.05).done:
            clock.now += 1
    assert isinstance(beginning.exception(), psycopg.OperationalError)


def test_sqlite_statements_are_interrupted_after_the_timeout(tmp_path: Path) -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    with closing(SQLite("notes", tmp_path / "db")) as notes:
        branch = notes.begin(*branch_arguments(notes, 0))
        for _ in range(2):
            with pytest.raises(sqlite3.OperationalError, match="interrupted"):
                branch.connection.execute(endless)
        branch.rollback()


def test_a_forked_child_has_its_own_watchdog(pair: tuple[socket.socket, socket.socket]) -> None:
    """The child must not watch its parent's connections, or wait for a lock that was held during the fork."""
    parents = module.watchdog.get()
    number = parents.watch(pair[0].fileno(), 3600)

    def child() -> None:
        assert module.watchdog.get()._watched == {}
        assert module.watchdog.get()._lock is not parents._lock

    in_child(child)
    parents.unwatch(number)
