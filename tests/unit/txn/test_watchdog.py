"""Database servers that stop answering do not block callers beyond the transaction's timeout."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pymysql
import pytest

from coordlib.txn.branches import BranchFailed, Vote
from coordlib.txn.resources import watchdog as module
from coordlib.txn.resources.mariadb import MariaDB
from coordlib.txn.resources.postgresql import PostgreSQL
from coordlib.txn.resources.watchdog import Watchdog
from tests.forking import in_child
from tests.unit.txn.conftest import Clock, stopped
from tests.unit.txn.databases import CLUSTER, Postgres, when_free


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours, theirs


def test_a_socket_is_shut_down_at_its_timeout(pair: tuple[socket.socket, socket.socket]) -> None:
    """A thread that waits for it gets the end of the stream, and so does the peer."""
    ours, theirs = pair
    watchdog = Watchdog()
    watchdog.watch(ours.fileno(), 0)
    assert ours.recv(1) == b""
    assert theirs.recv(1) == b""
    assert watchdog._watched == {}


def test_only_watched_sockets_are_shut_down(pair: tuple[socket.socket, socket.socket]) -> None:
    """Not after `unwatch`, and not another file with the same number."""
    ours, theirs = pair
    watchdog = Watchdog()
    number = watchdog.watch(ours.fileno(), 3600)
    watchdog.unwatch(number)
    watchdog.unwatch(number)
    assert watchdog._watched == {}
    module._shut_down(module._Watched(ours.fileno(), os.fstat(ours.fileno()).st_ino + 1, 0))
    with open(os.devnull) as file:
        module._shut_down(module._Watched(file.fileno(), os.fstat(file.fileno()).st_ino, 0))
        assert file.read() == ""
    theirs.send(b"x")
    assert ours.recv(1) == b"x"


def test_a_socket_with_an_unread_answer_is_shut_down_later(
    pair: tuple[socket.socket, socket.socket], clock: Clock
) -> None:
    """One thread commits in several databases. While it waits for a silent one, it cannot read the answer of a healthy one."""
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
def test_a_server_that_hangs_before_the_vote_is_a_no(postgres: Postgres, clock: Clock, phase: str) -> None:
    """In time, and nothing of the branch is left."""
    branch = postgres.written()
    with stopped(postgres.session_of(branch.connection), clock):
        if phase == "rollback":
            branch.rollback()
        else:
            with pytest.raises(BranchFailed, match="failed"):
                getattr(branch, phase)()
    assert branch.connection.closed
    assert postgres.rows() == []


def test_a_server_that_hangs_in_a_statement_does_not_block_its_caller(
    postgres: Postgres, clock: Clock
) -> None:
    """The driver raises an error, as after a broken connection; also in a task."""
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


def test_a_server_that_hangs_after_the_vote_is_told_later(postgres: Postgres, clock: Clock) -> None:
    """The branch stays prepared. `commit` fails in time, and is called again later."""
    branch = postgres.written()
    assert branch.prepare() is Vote.YES
    with stopped(postgres.session_of(branch.connection), clock), pytest.raises(psycopg.OperationalError):
        branch.commit()
    when_free(branch.commit)
    assert postgres.rows() == ["a"]


def test_connecting_to_a_silent_server_ends_in_time(tmp_path: Any) -> None:
    """It accepts connections and says nothing. The driver gives up, with any settings of the application."""
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(tmp_path / ".s.PGSQL.5432"))
        listening.listen()
        orders = PostgreSQL("orders", f"host={tmp_path} dbname=shop user=me", connect_timeout=1)
        stock = MariaDB("stock", unix_socket=listening.getsockname(), user="me", connect_timeout=1)
        with ThreadPoolExecutor(2) as pool:
            openings = [pool.submit(resource.open, CLUSTER) for resource in (orders, stock)]
        assert isinstance(openings[0].exception(), psycopg.OperationalError)
        assert isinstance(openings[1].exception(), pymysql.OperationalError)
    assert PostgreSQL("orders", "dbname=shop")._parameters == {"connect_timeout": 5}
    assert PostgreSQL("orders", "dbname=shop connect_timeout=9")._parameters == {}


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_forked_child_has_its_own_watchdog(pair: tuple[socket.socket, socket.socket]) -> None:
    """It does not watch its parent's connections, or wait for a lock that its parent held."""
    parents = module.watchdog.get()
    number = parents.watch(pair[0].fileno(), 3600)

    def child() -> None:
        assert module.watchdog.get()._watched == {}
        assert module.watchdog.get()._lock is not parents._lock

    in_child(child)
    parents.unwatch(number)
