"""The notes application for Flask-SQLAlchemy, and for FastAPI with sync and async sessions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import anyio.to_thread
import flask
import flask_sqlalchemy
from fastapi import Depends, FastAPI
from fastapi.responses import JSONResponse
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import coordlib
from coordlib.contrib.web import ASGIMiddleware, WSGIMiddleware
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy
from tests.support.notes_app.base import POOL_SIZE, STATE, THREADS, Handled, Service, ThreadedWSGI, asgi_server

OPTIONS: dict[str, Any] = {"is_durable": False, "early_listeners": True}
POOL = {"pool_size": POOL_SIZE, "max_overflow": 0, "pool_use_lifo": True, "pool_pre_ping": True}


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    name: Mapped[str] = mapped_column(primary_key=True)
    number: Mapped[int | None]


class Audit(Base):
    __tablename__ = "audit"
    name: Mapped[str] = mapped_column(primary_key=True)


def choose_tenant(session: Session, tenant: str) -> None:
    @event.listens_for(session, "after_begin")
    def choose(session: Session, transaction: object, connection: Any) -> None:
        connection.execute(text(f"SET LOCAL search_path = {tenant}"))
        connection.execute(text(f"SET LOCAL ROLE {tenant}"))


def write(session: Session, service: Service, action: str, name: str) -> dict[str, str]:
    if action != "look":
        session.add(Note(name=name, number=1 if action == "deferred" else None))
        if action == "savepoint":
            with suppress(IntegrityError), session.begin_nested():
                session.execute(text("INSERT INTO note VALUES ('undone'), ('undone')"))
        hook = partial(service.hooks.append, name)

        @event.listens_for(session, "after_commit")
        def defer_hook(_: Session) -> None:
            service.cluster.on_commit(hook)

    state = session.execute(text(STATE)).one()
    if action != "look":
        session.add(Audit(name=name))  # this row is not flushed until the commit
    if action == "deferred":
        session.add(Note(name="twin", number=1))
    return service.answer(state, action)


def _url(service: Service, driver: str = "psycopg") -> str:
    return f"postgresql+{driver}://notes_web@/postgres?host={service.host}"


def _register(service: Service, engine: Engine) -> None:
    """Start a `Cluster` and register `engine` with it. In "own" mode (no coordlib transactions), skip registration."""
    service.cluster = coordlib.local()
    service.count_in_use = engine.pool.checkedout  # type: ignore[attr-defined]
    service.stack.callback(engine.dispose)
    if service.mode != "own":
        service.stack.callback(service.cluster.resource(SQLAlchemy("notes", engine, **OPTIONS)).close)
    service.stack.enter_context(service.cluster)


def _serve(session: Session, service: Service, action: str, name: str) -> dict[str, str]:
    """
    Handle a request in a SQLAlchemy transaction.

    If `service.mode` is "caller" and the request writes to the database, use an outer coordlib transaction as well.
    """
    is_caller = service.mode == "caller" and action != "look"
    with service.cluster.transaction() if is_caller else nullcontext(), session.begin():
        if is_caller:
            service.cluster.map("notes")[name] = True  # a second participant forces a two-phase commit
        return write(session, service, action, name)


async def start_flask(service: Service) -> None:
    app = flask.Flask("notes")
    app.config.update(SQLALCHEMY_DATABASE_URI=_url(service), SQLALCHEMY_ENGINE_OPTIONS=POOL)
    db = flask_sqlalchemy.SQLAlchemy(app)
    with app.app_context():
        _register(service, db.engine)

    @app.post("/<tenant>/<action>/<name>")
    def view(tenant: str, action: str, name: str) -> dict[str, str]:
        choose_tenant(db.session(), tenant)
        return _serve(db.session(), service, action, name)

    @app.errorhandler(Exception)
    def answer_error(error: Exception) -> tuple[dict[str, str], int]:
        service.errors.append(type(error).__name__)
        return {}, 200 if isinstance(error, Handled) else 500

    service.transport = ThreadedWSGI(
        app if service.mode == "own" else WSGIMiddleware(app, service.cluster, paths=["/"])
    )
    service.stack.callback(service.transport.stop)


def _fastapi(service: Service) -> FastAPI:
    app = FastAPI()
    if service.mode != "own":
        app.add_middleware(ASGIMiddleware, cluster=service.cluster, paths=["/"])

    async def answer_error(request: object, error: Exception) -> JSONResponse:
        service.errors.append(type(error).__name__)
        return JSONResponse({}, 200 if isinstance(error, Handled) else 500)

    for kind in (Handled, ZeroDivisionError, IntegrityError):
        app.add_exception_handler(kind, answer_error)
    service.transport = asgi_server(app)
    return app


async def start_fastapi(service: Service, scope: Any) -> None:
    """
    Start the FastAPI application with synchronous SQLAlchemy sessions.

    `scope` is passed to `Depends`. It determines whether a session is closed before or after the response is sent.
    """
    engine = create_engine(_url(service), **POOL)
    _register(service, engine)
    anyio.to_thread.current_default_thread_limiter().total_tokens = THREADS

    def open_session(tenant: str) -> Iterator[Session]:
        with Session(engine) as session:
            choose_tenant(session, tenant)
            yield session

    # Because of its return type, FastAPI needs another thread after the endpoint has returned.
    def endpoint(action: str, name: str, session: Any = Depends(open_session, scope=scope)) -> dict[str, str]:  # noqa: B008
        return _serve(session, service, action, name)

    _fastapi(service).post("/{tenant}/{action}/{name}")(endpoint)


async def start_async_fastapi(service: Service, driver: str, scope: Any) -> None:
    engine = create_async_engine(_url(service, driver), **POOL)
    service.cluster = cluster = coordlib.AsyncCluster.local()
    service.count_in_use = engine.pool.checkedout  # type: ignore[attr-defined]
    service.stack.push_async_callback(engine.dispose)
    if service.mode != "own":
        resource = cluster.resource(AsyncSQLAlchemy("notes", engine, **OPTIONS))
        service.stack.callback(resource.close)
    await service.stack.enter_async_context(cluster)

    async def open_session(tenant: str) -> AsyncIterator[AsyncSession]:
        async with AsyncSession(engine) as session:
            choose_tenant(session.sync_session, tenant)
            yield session

    async def endpoint(
        action: str,
        name: str,
        session: Any = Depends(open_session, scope=scope),  # noqa: B008
    ) -> dict[str, str]:
        is_caller = service.mode == "caller" and action != "look"
        async with cluster.transaction() if is_caller else nullcontext(), session.begin():
            if is_caller:
                await cluster.map("notes").put(name, True)
            answer: dict[str, str] = await session.run_sync(write, service, action, name)
            return answer

    _fastapi(service).post("/{tenant}/{action}/{name}")(endpoint)
