"""How a lock that is kept for an ORM's transaction is entered again, and when it is given up."""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, insert, text
from sqlalchemy.orm import Session

import coordlib
from coordlib import Cluster, QuotaExceeded, UsageError
from coordlib.operations.pool import start_thread
from tests.support.databases import Postgres, sql
from tests.support.engines import Order
from tests.support.programs import until

TIMEOUT = 0.5
GIVEN_UP = "'a' was released before.*written nothing for transaction_timeout.*protects_rows=False"


@pytest.fixture
def impatient() -> Iterator[Cluster]:
    with coordlib.local(transaction_timeout=TIMEOUT) as cluster:
        yield cluster


@pytest.fixture
def engine(postgres: Postgres) -> Iterator[Engine]:
    engine = create_engine(postgres.url)
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine: Engine) -> Iterator[Session]:
    with Session(engine) as session:
        yield session


def write(session: Session, name: str = "a") -> None:
    session.execute(insert(Order).values(name=name))


def elsewhere(work: Callable[[], Any]) -> Future[Any]:
    return start_thread(partial(Context().run, work), "rival")


def compete(cluster: Cluster, timeout: float = 60, name: str = "a") -> Future[bool]:
    """Wait for a lock on another thread. The result says whether it was granted."""

    def acquire() -> bool:
        with cluster.try_lock(name, timeout=timeout) as grant:
            return bool(grant)

    return elsewhere(acquire)


def held(cluster: Cluster) -> str:
    return "".join(name for name in "abc" if cluster.lock(name).locked())


# --- giving up --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_flushed", [False, True])
def test_an_idle_transaction_gives_way_to_a_waiter(
    impatient: Cluster, postgres: Postgres, session: Session, is_flushed: bool
) -> None:
    with impatient.lock("a"):
        write(session) if is_flushed else session.add(Order(name="a"))
    assert compete(impatient).result()
    with pytest.raises(UsageError, match=GIVEN_UP):
        session.commit()
    assert postgres.rows() == []


def test_only_the_locks_with_waiters_are_given_up(impatient: Cluster, session: Session) -> None:
    with impatient.multilock(["a", "b"]), impatient.lock("c"):
        write(session)
    assert compete(impatient, name="b").result()
    assert held(impatient) == "c"


@pytest.mark.parametrize("first", ["statement", "flushed", "unflushed"])
@pytest.mark.parametrize("later", ["statement", "flushed"])
def test_a_batch_that_keeps_writing_keeps_its_lock(session: Session, first: str, later: str) -> None:
    def add(kind: str, name: str) -> None:
        write(session, name) if kind == "statement" else session.add(Order(name=name))
        if kind == "flushed":
            session.flush()

    with coordlib.local(transaction_timeout=1) as cluster:
        with cluster.lock("a"):
            add(first, "a")
        rival = compete(cluster, timeout=2)
        while not rival.done():
            add(later, str(time.monotonic_ns()))
        assert not rival.result()
        session.commit()


def test_changes_that_are_not_flushed_count_as_progress(session: Session) -> None:
    order = Order(name="a")
    with coordlib.local(transaction_timeout=1) as cluster:
        with cluster.lock("a"):
            session.add(order)
            session.flush()
        rival = compete(cluster, timeout=2)
        while not rival.done():
            order.name = str(time.monotonic_ns())
        assert not rival.result()
        session.commit()


@pytest.mark.parametrize("place", ["block", "commit"])
def test_a_lock_is_not_given_up_in_a_block_or_during_the_commit(
    impatient: Cluster, postgres: Postgres, engine: Engine, session: Session, place: str
) -> None:
    results = []

    def wait_for_rival(*_: object) -> None:
        results.append(compete(impatient, timeout=3 * TIMEOUT).result())

    with impatient.lock("a"):
        session.add(Order(name="a"))
    if place == "block":
        with impatient.lock("a"):
            wait_for_rival()
    else:
        event.listen(engine, "commit", wait_for_rival)
    session.commit()
    assert (results, postgres.rows()) == ([False], ["a"])


def test_the_ttl_applies_to_the_blocks_but_not_between_them(cluster: Cluster, session: Session) -> None:
    with cluster.lock("a", ttl=1):
        write(session)
    assert not compete(cluster, timeout=2).result()
    with pytest.raises(coordlib.LockLost), cluster.lock("a", ttl=1):
        assert compete(cluster).result()


def test_a_session_that_is_collected_releases_its_locks(cluster: Cluster, engine: Engine) -> None:
    with cluster.lock("a"):
        session = Session(engine)
        session.add(Order(name="a"))
    del session
    gc.collect()
    until(lambda: not held(cluster))


# --- deadlocks --------------------------------------------------------------------------------------------


def test_a_deadlock_of_opposite_orders_ends_with_a_rollback(
    impatient: Cluster, postgres: Postgres, engine: Engine
) -> None:
    sql(postgres.observer, "INSERT INTO item VALUES ('a'), ('b')")
    both_keep = threading.Barrier(2, timeout=60)

    def mark(names: str) -> None:
        with Session(engine) as session, session.begin():
            for name in names:
                with impatient.lock(name):
                    session.execute(text(f"UPDATE item SET name = name || '+' WHERE name LIKE '{name}%'"))
                if name == names[0]:
                    both_keep.wait()

    errors = [each.exception(60) for each in [elsewhere(partial(mark, names)) for names in ("ab", "ba")]]
    assert {type(error) for error in errors if error} == {UsageError}
    assert postgres.rows() == [name + "+" * errors.count(None) for name in "ab"]


@pytest.mark.parametrize("blocked", ["statement", "flush of the commit", "deferred constraint"])
def test_a_deadlock_with_a_row_ends_with_a_rollback(
    impatient: Cluster, postgres: Postgres, engine: Engine, session: Session, blocked: str
) -> None:
    sql(postgres.observer, "INSERT INTO item VALUES ('seat')")
    sql(postgres.observer, "CREATE TABLE ticket (seat text REFERENCES item INITIALLY DEFERRED)")
    postgres.stack.callback(sql, postgres.observer, "DROP TABLE ticket")
    has_row = threading.Event()

    def lock_row_first() -> None:
        with engine.begin() as connection:
            connection.execute(text("SELECT * FROM item FOR UPDATE"))
            has_row.set()
            with impatient.lock("a"):
                pass

    with pytest.raises(UsageError, match=GIVEN_UP), session.begin():
        with impatient.lock("a"):
            if blocked == "flush of the commit":
                session.delete(session.get_one(Order, "seat"))
            else:
                session.execute(text("INSERT INTO ticket VALUES ('seat')"))
            rival = elsewhere(lock_row_first)
            has_row.wait(60)
        if blocked == "statement":
            session.execute(text("UPDATE item SET name = name"))
    rival.result(60)
    assert (postgres.rows(), sql(postgres.observer, "SELECT * FROM ticket")) == (["seat"], [])


# --- entering again ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("names", ["a", "ab", "abc", "bc"])
@pytest.mark.parametrize("earlier", [["ab"], ["a", "b"]])
def test_a_multilock_uses_the_kept_names_and_requests_the_rest(
    cluster: Cluster, session: Session, earlier: list[str], names: str
) -> None:
    for each in earlier:
        with cluster.multilock(list(each)):
            write(session, each)
    with cluster.multilock(list(names), timeout=0):
        session.commit()
        assert set(held(cluster)) >= set(names)
    assert not held(cluster)


def test_a_kept_name_stays_available_after_its_writes_are_undone(cluster: Cluster, session: Session) -> None:
    savepoint = session.begin_nested()
    with cluster.lock("a"):
        write(session)
    other = elsewhere(partial(cluster.lock("b", ttl=1).acquire, timeout=60))
    assert other.result(60)
    savepoint.rollback()
    with cluster.multilock(["a", "b"], timeout=60) as grant:  # waits until the ttl of "b" has run out
        assert not grant.lost and held(cluster) == "ab"
    session.rollback()
    assert not held(cluster)


def test_a_kept_lock_can_be_read(cluster: Cluster, session: Session) -> None:
    with cluster.rwlock("a").write():
        write(session)
    with cluster.rwlock("a", timeout=0).read():
        assert not compete(cluster, timeout=0).result()
    session.commit()
    assert not held(cluster)


def test_a_kept_lock_is_no_more_reentrant_than_before(cluster: Cluster, session: Session) -> None:
    with cluster.lock("a"):
        write(session)
    with cluster.lock("a"), pytest.raises(UsageError, match="already holds it"):
        cluster.lock("a").acquire()
    with cluster.rlock("a"), cluster.rlock("a"):
        write(session, "b")


@pytest.mark.slow
def test_a_transaction_keeps_at_most_a_thousand_locks(cluster: Cluster, postgres: Postgres, session: Session) -> None:
    with pytest.raises(QuotaExceeded, match=r"'1000' was not acquired.*Commit more often"):
        for name in map(str, range(1001)):
            with cluster.lock(name):
                write(session, name)
    with cluster.lock("0"), cluster.lock("file", protects_rows=False):
        session.commit()
    assert len(postgres.rows()) == 1000 and not cluster.admin.locks()


# --- closing and forking ----------------------------------------------------------------------------------


def test_close_waits_for_the_commit(impatient: Cluster, postgres: Postgres, session: Session) -> None:
    with impatient.lock("a") as grant:
        write(session)
    closing = elsewhere(impatient.close)
    until(lambda: grant._acquisition._activities.is_closing)
    with pytest.raises(TimeoutError):
        closing.result(TIMEOUT)
    session.commit()
    closing.result(60)
    assert postgres.rows() == ["a"]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_does_not_release_its_parents_lock(cluster: Cluster) -> None:
    engine = create_engine("sqlite://")
    with Session(engine) as session:
        with cluster.lock("a"):
            session.add(Order(name="a"))
        if (pid := os.fork()) == 0:
            try:
                session.close()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(pid, 0)[1] == 0
        assert held(cluster) == "a"
    assert not held(cluster)
