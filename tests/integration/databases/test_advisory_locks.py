"""
Tests of session-level advisory locks in transactions, with SQLAlchemy and the plain drivers.

See also test_django.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.pool import NullPool

import coordlib
from coordlib.databases.sqlalchemy.resource import SQLAlchemy
from coordlib.errors import TransactionAborted
from tests.support.databases import INSERT, AnyDatabase, Maria, Postgres, sql
from tests.support.engines import Order
from tests.support.programs import until
from tests.support.resources import Store

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

HELD = "SELECT classid, objid, objsubid, mode FROM pg_locks WHERE locktype = 'advisory'"


def register(cluster: coordlib.Cluster, db: AnyDatabase, **options: Any) -> SQLAlchemy:
    engine = create_engine(db.url, **{**db.engine_options, **options})
    db.stack.callback(engine.dispose)
    return db.register(cluster, SQLAlchemy("orders", engine, is_durable=False))


def statements(db: AnyDatabase) -> tuple[str, str]:
    """Return the statements that acquire and release a lock."""
    if isinstance(db, Maria):
        return "SELECT GET_LOCK('seats', 60)", "SELECT RELEASE_LOCK('seats')"
    return "SELECT pg_advisory_lock(7)", "SELECT pg_advisory_unlock(7)"


def is_locked(db: AnyDatabase) -> bool:
    return bool(sql(db.observer, "SELECT 1 WHERE NOT IS_FREE_LOCK('seats')" if isinstance(db, Maria) else HELD))


@contextmanager
def callee(cluster: coordlib.Cluster) -> Iterator[coordlib.Transaction]:
    """Run the block as if it were another service handling a call from the current transaction."""
    call = cluster.export_transaction("call")
    with cluster.join_transaction(call.header, "call") as tx:
        yield tx
    call.receive(tx.vote)


@contextmanager
def refused(cluster: coordlib.Cluster) -> Iterator[coordlib.Transaction]:
    with (
        pytest.raises(TransactionAborted, match="advisory lock"),
        cluster.transaction(),
        callee(cluster) as tx,
    ):
        yield tx


@pytest.mark.parametrize(
    ("lock", "unlock"),
    [
        ("pg_advisory_lock(:key)", "pg_advisory_unlock(:key)"),
        ("pg_advisory_lock(-9223372036854775807)", "PG_ADVISORY_UNLOCK (-9223372036854775807)"),
        ("pg_try_advisory_lock(:key, 2)", "pg_catalog.pg_advisory_unlock(:key, 2)"),
        ("pg_advisory_lock_shared(hashtext('a'))", "pg_advisory_unlock_shared(hashtext('a'))"),
        ("pg_advisory_lock_shared(2, :key)", "pg_advisory_unlock_all()"),
    ],
)
def test_a_lock_is_kept_until_the_branch_has_finished(
    cluster: coordlib.Cluster, postgres: Postgres, lock: str, unlock: str
) -> None:
    orders = register(cluster, postgres)
    with cluster.transaction():
        with callee(cluster) as tx:
            session = tx.enlist(orders)
            session.execute(text(f"SELECT {lock}"), {"key": -7})
            (held,) = sql(postgres.observer, HELD)
            session.add(Order(name="a"))
            session.execute(text(f"SELECT {unlock}"), {"key": -7})
        assert sql(postgres.observer, HELD) == [held]
    assert (postgres.rows(), is_locked(postgres)) == (["a"], False)


def test_a_lock_that_cannot_be_kept_aborts_and_is_still_released(cluster: coordlib.Cluster, db: AnyDatabase) -> None:
    """
    An application may release an advisory lock before its writes are committed.

    If coordlib cannot make that early release safe, the transaction must abort.
    """
    level = "READ COMMITTED" if isinstance(db, Maria) else "REPEATABLE READ"
    orders, (lock, unlock) = register(cluster, db, isolation_level=level), statements(db)
    with refused(cluster) as tx:
        session = tx.enlist(orders)
        session.execute(text(lock))
        session.add(Order(name="not flushed yet"))
        # coordlib normally keeps the lock until the commit, but that is impossible on MariaDB. On PostgreSQL at
        # REPEATABLE READ it would not help, because the transaction's snapshot predates the lock.
        session.connection().execute(text(unlock))
    assert (db.rows(), is_locked(db)) == ([], False)


def test_a_statement_that_writes_and_unlocks_aborts_if_the_lock_cannot_be_kept(
    cluster: coordlib.Cluster, maria: Maria
) -> None:
    orders = register(cluster, maria)
    lock, unlock = statements(maria)
    with refused(cluster) as tx:
        session = tx.enlist(orders)
        session.execute(text(lock))
        session.execute(text(f"INSERT INTO item {unlock}"))
    assert (maria.rows(), is_locked(maria)) == ([], False)


def test_a_rollback_that_would_release_the_lock_of_an_earlier_commit_aborts(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    orders = register(cluster, postgres)
    lock, unlock = statements(postgres)
    with refused(cluster), orders.engine.connect() as connection:
        connection.execute(text(lock))
        connection.exec_driver_sql(INSERT, ("a",))
        connection.commit()
        connection.execute(text(unlock))
        connection.exec_driver_sql(INSERT, ("b",))
        connection.rollback()
    assert (postgres.rows(), is_locked(postgres)) == ([], False)


def test_a_lock_may_be_released_before_the_first_write(cluster: coordlib.Cluster, db: AnyDatabase) -> None:
    orders = register(cluster, db)
    with cluster.transaction(), callee(cluster) as tx:
        session = tx.enlist(orders)
        for statement in statements(db):
            session.execute(text(statement))
        session.add(Order(name="it's RELEASE_LOCK('a')"))
    assert len(db.rows()) == 1


@pytest.mark.parametrize("is_released", [True, False], ids=["before the vote", "after the vote"])
def test_a_lock_on_another_engine_cannot_protect_a_write(
    cluster: coordlib.Cluster, db: AnyDatabase, is_released: bool
) -> None:
    orders, (lock, unlock) = register(cluster, db), statements(db)
    with create_engine(db.url, poolclass=NullPool).connect() as other:
        with refused(cluster) as tx:
            other.execute(text(lock))
            tx.enlist(orders).add(Order(name="a"))
            if is_released:
                other.execute(text(unlock))
        other.execute(text(unlock))
    assert db.rows() == []


def test_a_callee_cannot_hold_a_lock_beyond_its_response(cluster: coordlib.Cluster, postgres: Postgres) -> None:
    orders, (lock, _) = register(cluster, postgres), statements(postgres)
    with orders.engine.connect() as connection:
        with refused(cluster), connection.begin():
            connection.execute(text(lock))
            connection.exec_driver_sql(INSERT, ("a",))
        until(lambda: not is_locked(postgres))
    assert postgres.rows() == []


def test_a_transaction_level_lock_must_be_on_the_connection_that_writes(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    orders, lock = register(cluster, postgres), text("SELECT pg_advisory_xact_lock(7)")
    other = create_engine(postgres.url, poolclass=NullPool).connect()
    with other, pytest.raises(coordlib.UsageError, match="not registered"), cluster.transaction():
        other.execute(lock)
    with cluster.transaction(), callee(cluster) as tx:
        tx.enlist(orders).execute(lock)
        tx.enlist(orders).add(Order(name="b"))
    assert postgres.rows() == ["b"]


def test_a_service_may_be_called_before_taking_an_advisory_lock_but_not_while_holding_it(
    cluster: coordlib.Cluster, postgres: Postgres
) -> None:
    """
    An advisory lock cannot protect the writes of another service.

    The lock is released when the caller's database commits, which may happen before the service commits.
    """
    orders, stock = register(cluster, postgres), cluster.resource(Store("stock"))
    lock, unlock = map(text, statements(postgres))

    def reserve(name: str) -> None:
        with callee(cluster) as tx:
            tx.enlist(stock).append(name)

    with refused(cluster) as tx:
        tx.enlist(orders).execute(lock)
        tx.enlist(orders).add(Order(name="audit"))
        reserve("under the lock")
        tx.enlist(orders).execute(unlock)
    with cluster.transaction() as tx:
        reserve("before the lock")
        tx.enlist(orders).execute(lock)
        tx.enlist(orders).execute(unlock)
    assert (postgres.rows(), stock.rows) == ([], ["before the lock"])


def test_an_unlock_on_a_plain_connection_aborts_after_a_write(cluster: coordlib.Cluster, db: AnyDatabase) -> None:
    orders, (lock, unlock) = db.register(cluster, db.make()), statements(db)
    with refused(cluster) as tx:
        sql(tx.enlist(orders), lock)
        sql(tx.enlist(orders), INSERT, "a")
        sql(tx.enlist(orders), unlock)
    with cluster.transaction() as tx:
        sql(tx.enlist(orders), INSERT, "b")
    assert (db.rows(), is_locked(db)) == (["b"], False)
