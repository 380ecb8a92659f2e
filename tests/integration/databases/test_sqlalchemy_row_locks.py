"""Tests of the option `locked_tables`, with real PostgreSQL, MariaDB and MySQL servers."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from typing import Any

import httpx
import pytest
from anyio.to_thread import current_default_thread_limiter
from fastapi import Depends, FastAPI
from fastapi.responses import StreamingResponse
from sqlalchemy import (
    Column,
    DateTime,
    ForeignKey,
    Integer,
    MetaData,
    String,
    Table,
    bindparam,
    create_engine,
    func,
    select,
    text,
    tuple_,
    update,
)
from sqlalchemy.exc import DBAPIError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, mapped_column

import coordlib
from coordlib.contrib.web import VOTE_HEADER, ASGIMiddleware, WSGIMiddleware, expecting
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy, locking_rows
from coordlib.databases.row_locks import LockedTables
from tests.support.databases import AnyDatabase, Postgres, sql
from tests.support.engines import Application
from tests.support.programs import until
from tests.support.row_locks import ITEMS, Send, call, take_concurrently, waiting_query

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")

TOKEN = uuid.UUID(int=7)
DAY = datetime(2026, 1, 1, tzinfo=UTC)


class Base(DeclarativeBase):
    pass


class Stock(Base):
    __tablename__ = "stock"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    code: Mapped[str] = mapped_column(String(20), unique=True, index=True)
    count: Mapped[int] = mapped_column(default=10)


class Crate(Stock):
    __tablename__ = "stock_crate"
    stock_number: Mapped[int] = mapped_column(ForeignKey(Stock.number), primary_key=True)
    seal: Mapped[int] = mapped_column(unique=True)


class Slot(Base):
    __tablename__ = "Slot"
    token: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    day: Mapped[datetime] = mapped_column(DateTime(timezone=True), primary_key=True)
    number: Mapped[int]


READS: list[tuple[Any, set[int]]] = [
    (select(Stock).filter_by(number=1), {1}),
    (select(Stock).filter_by(code="c2"), {2}),
    (select(Stock).where(Stock.count > 3, Stock.number.in_([3, 1])), {1, 3}),
    (select(func.count()).where(Stock.number.in_([2]) | (Stock.number == 99)), {2}),
    (select(Stock).filter_by(number=2).with_for_update(read=True, key_share=True), {2}),
    (select(aliased(Stock)).filter_by(number=2), {2}),
    (select(select(Stock).filter_by(number=3).limit(1).subquery()), {3}),
    (text("SELECT count FROM stock WHERE count > :least AND number = :number").params(least=3, number=2), {2}),
    (select(Crate).filter_by(seal=30), {3}),
    (select(Crate.__table__).filter_by(stock_number=3), {3}),
    (select(Slot).filter_by(token=TOKEN, day=DAY), {4}),
    (select(Slot).where(tuple_(Slot.token, Slot.day).in_([(TOKEN, DAY), (uuid.UUID(int=8), DAY)])), {4}),
    (select(Slot).filter_by(token=TOKEN), set()),
    (select(Stock).where(Stock.number != 1, Stock.number.not_in([2])), set()),
]


def create_tables(db: AnyDatabase) -> None:
    engine = create_engine(db.url)
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add_all(Stock(number=number, code=f"c{number}") for number in ITEMS[:2])
        session.add(Crate(number=3, code="c3", seal=30))
        session.add(Slot(token=TOKEN, day=DAY, number=4))
    engine.dispose()


def locked_rows(db: AnyDatabase) -> set[int]:
    """Return the numbers of the rows that another connection cannot lock."""
    tables = ("stock", '"Slot"' if isinstance(db, Postgres) else "Slot")
    queries = [f"SELECT number FROM {table} FOR UPDATE SKIP LOCKED" for table in tables]
    return {*ITEMS, 4} - {number for query in queries for (number,) in sql(db.observer, query)}


@pytest.fixture
def shop(app: Application) -> Application:
    create_tables(app.db)
    app.register(locked_tables=[Stock, Crate, Slot.__table__], pool_size=10)
    return app


def endpoint(
    shop: Application, handler: Callable[[Session], object], method: str = "POST", status: str = "200 OK"
) -> Send:
    def application(environ: object, start_response: Any) -> list[bytes]:
        with Session(shop.engine) as session, session.begin():
            handler(session)
        start_response(status, [])
        return []

    client = httpx.Client(transport=httpx.WSGITransport(WSGIMiddleware(application, shop.cluster, paths=["/"])))
    return lambda headers: client.request(method, "http://shop/", headers=headers).headers.get(VOTE_HEADER)


def test_a_read_locks_exactly_the_rows_that_it_selects_by_key(shop: Application) -> None:
    for query, expected in READS:
        with locking_rows(), Session(shop.engine) as session:
            assert session.execute(query).all()
            assert locked_rows(shop.db) == expected, query


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_request_locks_rows_until_its_response_starts(
    postgres: Postgres, cluster: coordlib.Cluster, driver: str
) -> None:
    create_tables(postgres)
    engine = create_async_engine(postgres.url.replace("psycopg", driver))
    postgres.register(cluster, AsyncSQLAlchemy("shop", engine, locked_tables=[Crate, Slot], is_durable=False))
    web = FastAPI()
    web.add_middleware(ASGIMiddleware, cluster=cluster, paths=[])
    seen = []

    async def read(query: Any) -> None:
        async with AsyncSession(engine) as session:
            await session.execute(query)
            seen.append(locked_rows(postgres))

    async def stream() -> AsyncIterator[str]:
        await read(READS[0][0])
        yield ""

    @web.post("/")
    async def handler() -> StreamingResponse:
        for query, _ in READS:
            await read(query)
        return StreamingResponse(stream())

    async def main() -> None:
        await httpx.AsyncClient(transport=httpx.ASGITransport(web)).post("http://shop/")
        await engine.dispose()

    asyncio.run(main())
    assert seen == [*(expected for _, expected in READS), set()]


@pytest.mark.parametrize(("method", "expected"), [("GET", set()), ("HEAD", set()), ("POST", {1}), ("PUT", {1})])
def test_only_a_request_that_may_write_locks_rows(shop: Application, method: str, expected: set[int]) -> None:
    def handler(session: Session) -> None:
        session.get(Stock, 1)
        assert locked_rows(shop.db) == expected

    endpoint(shop, handler, method)({})


@pytest.mark.parametrize("app", ["psycopg"], indirect=True)
def test_a_request_that_holds_a_row_does_not_queue_for_the_threads_that_wait_for_it(shop: Application) -> None:
    """FastAPI takes a thread for each dependency, and another for the handler."""
    web = FastAPI()
    web.add_middleware(ASGIMiddleware, cluster=shop.cluster, paths=[])

    async def open_session() -> AsyncIterator[Session]:
        with Session(shop.engine) as session:
            yield session

    def load(session: Session = Depends(open_session)) -> Stock:  # noqa: B008
        return session.get_one(Stock, 1)

    @web.post("/")
    def take(stock: Stock = Depends(load), session: Session = Depends(open_session)) -> None:  # noqa: B008
        stock.count -= 1
        session.commit()

    async def main() -> None:
        current_default_thread_limiter().total_tokens = 1
        client = httpx.AsyncClient(transport=httpx.ASGITransport(web))
        await asyncio.gather(*(client.post("http://shop/") for _ in range(3)))

    asyncio.run(main())
    assert sql(shop.db.observer, "SELECT count FROM stock WHERE number = 1") == [(7,)]


def test_a_row_is_locked_again_after_a_commit_or_a_rollback_to_a_savepoint(shop: Application) -> None:
    with locking_rows(), Session(shop.engine) as session:
        stock = session.get_one(Stock, 1)
        session.commit()
        savepoint = session.begin_nested()
        session.refresh(stock)
        savepoint.rollback()
        session.refresh(stock)
        assert locked_rows(shop.db) == {1}


@pytest.mark.parametrize("numbers", [[1], [2, 1]], ids=["execute", "executemany"])
def test_a_recount_includes_the_rows_of_the_transaction_that_it_waited_for(
    shop: Application, numbers: list[int]
) -> None:
    total = select(func.count(Slot.number)).scalar_subquery()
    recount = update(Stock).where(Stock.number == bindparam("key")).values(count=total)
    send = endpoint(shop, lambda session: session.connection().execute(recount, [{"key": each} for each in numbers]))
    with ThreadPoolExecutor(1) as pool:
        with Session(shop.engine) as session, session.begin():
            session.get_one(Stock, 1).count = 2
            session.add(Slot(token=uuid.uuid4(), day=DAY, number=5))
            session.flush()
            recounted = pool.submit(send, {})
            until(lambda: sql(shop.db.observer, waiting_query(isinstance(shop.db, Postgres))))
        recounted.result()
    assert sql(shop.db.observer, "SELECT count FROM stock WHERE number = 1") == [(2,)]


def test_a_session_that_read_a_row_before_the_transaction_is_told_to_read_it_inside(shop: Application) -> None:
    with locking_rows(), Session(shop.engine) as session:
        stock = session.get_one(Stock, 1)
        with shop.refusing("stock is one of the locked tables"):
            stock.count = 0
        with shop.refusing("stock is one of the locked tables"), session:
            session.get(Stock, 2)
        session.rollback()
        with shop.committing():
            session.get_one(Stock, 1).count -= 1
            session.commit()
    assert sql(shop.db.observer, "SELECT count FROM stock WHERE number = 1") == [(9,)]


@pytest.mark.parametrize("app", ["psycopg"], indirect=True)
def test_a_transaction_that_waits_for_a_session_from_before_it_began_is_told_why(shop: Application) -> None:
    with locking_rows(), Session(shop.engine) as first:
        first.get(Stock, 1)
        with shop.aborting(), Session(shop.engine) as second:
            second.execute(text("SET LOCAL statement_timeout = 200"))  # simulate the transaction's timeout
            with pytest.raises(OperationalError, match="Another session of this request"):
                second.get(Stock, 1)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_an_asynchronous_session_is_also_told_to_read_inside_the_transaction(postgres: Postgres, driver: str) -> None:
    create_tables(postgres)
    engine = create_async_engine(postgres.url.replace("psycopg", driver))
    total = select(func.count(Slot.number)).scalar_subquery()

    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster, AsyncSession(engine) as session:
            resource = cluster.resource(AsyncSQLAlchemy("shop", engine, locked_tables=[Stock], is_durable=False))
            postgres.stack.callback(resource.close)
            with locking_rows():
                stock = await session.get_one(Stock, 1)
                with pytest.raises(coordlib.TransactionRefused, match="stock is one of the locked tables"):
                    async with cluster.transaction():
                        stock.count = 0
                await session.rollback()
                async with cluster.transaction():
                    await session.execute(update(Stock).filter_by(number=1).values(count=total + 5))
                    await session.commit()
        await engine.dispose()

    asyncio.run(main())
    assert sql(postgres.observer, "SELECT count FROM stock WHERE number = 1") == [(6,)]


def test_a_callee_that_only_looked_at_a_row_and_failed_does_not_abort_its_caller(shop: Application) -> None:
    with shop.committing(), expecting(coordlib.ServiceError):
        call(shop.cluster, endpoint(shop, lambda session: session.get(Stock, 1), status="404 Not Found"))
        assert locked_rows(shop.db) == set()


def test_sessions_of_a_transaction_can_both_read_a_row_but_not_both_change_it(shop: Application) -> None:
    def take_one(session: Session, stock: Stock) -> None:
        stock.count -= 1
        session.commit()

    with shop.committing(), locking_rows(), shop.session() as first, shop.session() as second:
        first.get(Stock, 1)
        take_one(second, second.get_one(Stock, 1))
    with shop.refusing("both write"), locking_rows(), shop.session() as first, shop.session() as second:
        stale = first.get_one(Stock, 1)
        take_one(second, second.get_one(Stock, 1))
        take_one(first, stale)
    assert sql(shop.db.observer, "SELECT count FROM stock WHERE number = 1") == [(9,)]


def test_eight_workers_on_overlapping_rows_neither_deadlock_nor_lose_an_update(shop: Application) -> None:
    def take(numbers: Sequence[int], session: Session) -> None:
        for stock in session.scalars(select(Stock).where(Stock.number.in_(numbers))):
            stock.count -= 1

    taken = take_concurrently(shop.cluster, lambda numbers: endpoint(shop, partial(take, numbers)))
    assert dict(sql(shop.db.observer, "SELECT number, 10 - count FROM stock FOR UPDATE")) == taken


@pytest.mark.parametrize("app", ["psycopg"], indirect=True)
@pytest.mark.parametrize("second", [select(Stock).filter_by(number=1), update(Stock).values(count=0)])
def test_a_request_that_waits_for_its_own_other_session_fails_and_says_why(
    shop: Application, second: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.databases.sqlalchemy.row_locks._SHORTEN_WAIT", "SET LOCAL lock_timeout = 1")
    with locking_rows(), Session(shop.engine) as first:
        first.get(Stock, 1)
        with Session(shop.engine) as other, pytest.raises(OperationalError, match="Another session of this request"):
            other.execute(second)
        first.commit()
        with Session(shop.engine) as other:
            other.execute(second)


@pytest.mark.parametrize("app", ["psycopg"], indirect=True)
def test_a_request_that_waits_for_itself_on_another_connection_loses_its_session_and_is_told_why(
    shop: Application,
) -> None:
    limit = text("SHOW idle_in_transaction_session_timeout")
    with locking_rows(), Session(shop.engine) as session:
        session.get(Stock, 1)
        assert session.scalar(limit) == "1min"
        session.execute(text("SET LOCAL idle_in_transaction_session_timeout = 1"))  # simulate the limit expiring
        with shop.engine.execution_options(isolation_level="AUTOCOMMIT").connect() as other:
            other.execute(update(Stock).values(count=0))
        with pytest.raises(DBAPIError, match="Update the row in this session"):
            session.commit()


def test_a_write_after_a_read_in_autocommit_mode_is_refused(shop: Application) -> None:
    with locking_rows(), Session(shop.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        session.get_one(Stock, 1).count = 9
        with pytest.raises(coordlib.UsageError, match="stock was read in autocommit mode"):
            session.commit()
    assert sql(shop.db.observer, "SELECT count FROM stock WHERE number = 1") == [(10,)]


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_a_stricter_isolation_level_is_refused(shop: Application, level: str) -> None:
    with pytest.raises(coordlib.ConfigError, match=f"at {level}"):
        SQLAlchemy("shop", create_engine(shop.url, isolation_level=level), locked_tables=[Stock])
    engine = shop.engine.execution_options(isolation_level=level)
    with locking_rows(), Session(engine) as session, pytest.raises(coordlib.ConfigError, match=f"at {level}"):
        session.get(Stock, 1)


@pytest.mark.parametrize(
    ("url", "tables", "message"),
    [
        ("postgresql+psycopg://", ["stock"], "mapped classes or Table objects"),
        ("postgresql+psycopg://", [Table("log", MetaData(), Column("line", Integer))], "has no primary key"),
        ("sqlite://", [Stock], "needs PostgreSQL, MySQL or MariaDB"),
    ],
)
def test_tables_that_cannot_be_locked_are_refused_at_start_up(url: str, tables: list[object], message: str) -> None:
    with pytest.raises(coordlib.ConfigError, match=message):
        SQLAlchemy("shop", create_engine(url), locked_tables=tables)


def test_a_block_is_refused_in_a_process_that_has_no_locked_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LockedTables, "exist", False)
    with pytest.raises(coordlib.ConfigError, match="would lock nothing"):
        locking_rows()
