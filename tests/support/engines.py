"""Helpers for tests that use a SQLAlchemy engine in coordlib transactions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any

import pytest
from sqlalchemy import String, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import coordlib
from coordlib.databases import SQLAlchemy
from tests.support.databases import AnyDatabase


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "item"
    name: Mapped[str] = mapped_column(String(99), primary_key=True)


def save(session: Session, name: str) -> Order:
    session.add(order := Order(name=name))
    session.commit()
    return order


class Application:
    """
    A cluster object with a SQLAlchemy engine registered as a resource.

    The `app` fixture creates one for each synchronous database driver.
    """

    def __init__(self, cluster: coordlib.Cluster, db: AnyDatabase, driver: str) -> None:
        self.cluster = cluster
        self.db = db
        self.url = db.url.replace("psycopg", driver)
        self.register()

    def register(
        self, *, early_listeners: bool = False, locked_tables: Iterable[object] = (), **engine_options: Any
    ) -> None:
        """Create and register a new engine, replacing the current one."""
        self.engine = create_engine(self.url, **{**self.db.engine_options, **engine_options})
        self.db.stack.callback(self.engine.dispose)
        resource = SQLAlchemy(
            "orders", self.engine, is_durable=False, early_listeners=early_listeners, locked_tables=locked_tables
        )
        self.resource = self.db.register(self.cluster, resource)

    def session(self, **options: Any) -> Session:
        """Return a session that stays open until the end of the test."""
        return self.db.stack.enter_context(Session(self.engine, **options))

    @contextmanager
    def committing(self) -> Iterator[coordlib.Transaction]:
        """Run the block in a transaction that commits in two phases."""
        with self.cluster.transaction() as tx:
            self.cluster.map("m")["k"] = 1
            yield tx

    @contextmanager
    def aborting(self) -> Iterator[coordlib.Transaction]:
        with suppress(ZeroDivisionError), self.committing() as tx:
            yield tx
            raise ZeroDivisionError

    @contextmanager
    def refusing(self, message: str) -> Iterator[coordlib.Transaction]:
        """
        Run the block in a transaction, and assert that the block raises a refusal that matches `message`.

        Also assert that the transaction aborts, even though the error is caught before the transaction ends.
        """
        with (
            pytest.raises(coordlib.TransactionAborted, match=message),
            self.committing() as tx,
            pytest.raises(coordlib.TransactionRefused, match=message),
        ):
            yield tx

    def call(self, handler: Callable[[], object]) -> None:
        """Run `handler` as if it were a remote service that joins the current transaction."""

        def serve(header: str) -> str:
            with self.cluster.join_transaction(header, "call") as tx:
                handler()
            return tx.vote

        with self.cluster.export_transaction("call") as exported:
            exported.receive(Context().run(serve, exported.header))
