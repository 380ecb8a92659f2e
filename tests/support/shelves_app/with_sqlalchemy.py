"""
One handler, served with each of the usual ways to manage a SQLAlchemy session.

`POST /<style>/<name>/<shelf>` inserts an item, counts it on a shelf, and returns the names that the handler has seen.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

from fastapi import Depends, FastAPI
from flask import Flask
from sqlalchemy import create_engine, select
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

import coordlib
from coordlib.contrib.web import ASGIMiddleware, WSGIMiddleware
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy

POOL = {"pool_size": int(os.environ["POOL_SIZE"]), "max_overflow": 0}

engine = create_engine(os.environ["DATABASE_URL"], **POOL)
async_engine = create_async_engine(engine.url, **POOL)
cluster = coordlib.Cluster.from_env()
cluster.resource(SQLAlchemy("shelves", engine, is_durable=False))
cluster.resource(AsyncSQLAlchemy("async-shelves", async_engine, is_durable=False))
cluster.start()

new_async_session = async_sessionmaker(async_engine)
task_session = async_scoped_session(new_async_session, asyncio.current_task)
thread_session = scoped_session(sessionmaker(engine))
global_session = Session(engine, expire_on_commit=False)
global_session_lock = threading.Lock()


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    name: Mapped[str] = mapped_column(primary_key=True)


class Shelf(Base):
    __tablename__ = "shelf"
    id: Mapped[int] = mapped_column(primary_key=True)
    size: Mapped[int]
    newest: Mapped[str]


def store(session: Session, name: str, shelf: int) -> list[str]:
    try:
        # The identity map is weak, so a session that stays open caches only the rows that the application keeps.
        shelves = session.info["shelves"] = {row.id: row for row in session.scalars(select(Shelf))}
        seen = [*session.scalars(select(Item.name)), *(row.newest for row in shelves.values())]
        session.add(Item(name=name))
        shelves[shelf].size = Shelf.size + 1
        shelves[shelf].newest = name
        session.commit()
    except Exception:
        session.rollback()
        raise
    return seen


def open_session() -> Iterator[Session]:
    with Session(engine) as session:
        yield session


async def authenticate() -> None:
    with Session(engine) as session:
        session.get(Item, "revoked token")


async def await_other_work() -> AsyncIterator[None]:
    """Stand in for any I/O between the commit and the response, during which other requests get the thread."""
    yield
    await asyncio.sleep(0.02)


asgi = FastAPI(dependencies=[Depends(await_other_work, scope="function")])
asgi.add_middleware(ASGIMiddleware, cluster=cluster, paths=["/"])
wsgi = Flask(__name__)
wsgi.wsgi_app = WSGIMiddleware(wsgi.wsgi_app, cluster, paths=["/"])  # type: ignore[method-assign]


@asgi.post("/def-dependency/{name}/{shelf}")
def from_dependency(name: str, shelf: int, session: Annotated[Session, Depends(open_session)]) -> list[str]:
    return store(session, name, shelf)


@asgi.post("/def-async-authentication/{name}/{shelf}", dependencies=[Depends(authenticate)])
def per_request(name: str, shelf: int) -> list[str]:
    with Session(engine) as session:
        return store(session, name, shelf)


@asgi.post("/def-scoped/{name}/{shelf}")
@wsgi.post("/def-scoped/<name>/<int:shelf>")
def scoped(name: str, shelf: int) -> list[str]:
    with thread_session() as session:
        return store(session, name, shelf)


@asgi.post("/def-scoped-unclosed/{name}/{shelf}")
def scoped_unclosed(name: str, shelf: int) -> list[str]:
    return store(thread_session(), name, shelf)


@asgi.post("/def-global/{name}/{shelf}")
@wsgi.post("/def-global/<name>/<int:shelf>")
def shared(name: str, shelf: int) -> list[str]:
    with global_session_lock:
        return store(global_session, name, shelf)


@asgi.post("/blocking-per-request/{name}/{shelf}")
async def blocking_per_request(name: str, shelf: int) -> list[str]:
    return per_request(name, shelf)


@asgi.post("/blocking-scoped/{name}/{shelf}")
async def blocking_scoped(name: str, shelf: int) -> list[str]:
    return scoped(name, shelf)


@asgi.post("/blocking-global/{name}/{shelf}")
async def blocking_shared(name: str, shelf: int) -> list[str]:
    return store(global_session, name, shelf)


@asgi.post("/async-per-request/{name}/{shelf}")
async def async_per_request(name: str, shelf: int) -> list[str]:
    async with new_async_session() as session:
        return await session.run_sync(store, name, shelf)


@asgi.post("/async-scoped/{name}/{shelf}")
async def async_scoped(name: str, shelf: int) -> list[str]:
    try:
        return await task_session().run_sync(store, name, shelf)
    finally:
        await task_session.remove()
