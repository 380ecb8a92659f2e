"""A query outside any transaction, on an engine that is registered and in a process that has never registered one."""

from __future__ import annotations

from functools import partial
from typing import Any

import psycopg
from sqlalchemy import column, create_engine, select, table
from sqlalchemy.orm import Session

import coordlib
from benchmarks.transfers import ACCOUNTS
from coordlib.databases import SQLAlchemy

__all__ = ["Reader"]

_accounts = table("accounts", column("id"), column("balance"))


class Reader:
    """An engine, which is registered with the cluster at `address` unless that is None."""

    def __init__(self, dsn: str, address: dict[str, Any] | None) -> None:
        self._engine = create_engine("postgresql+psycopg://", creator=partial(psycopg.connect, dsn))
        if address is not None:
            self._cluster = coordlib.connect(**address)
            self._cluster.resource(SQLAlchemy("bank", self._engine))
            with self._cluster.transaction():  # this installs the remaining patches
                self.query(0)

    def query(self, number: int) -> None:
        with Session(self._engine) as session:
            session.scalar(select(_accounts.c.balance).where(_accounts.c.id == number % ACCOUNTS))
