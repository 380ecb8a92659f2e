"""Functions that find out which work a SQLAlchemy session has, and which registered engines it uses."""

from __future__ import annotations

from typing import Any

from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.borrowers import EARLIER_WORK
from coordlib.databases.sqlalchemy.pool import Checkout, checkout_of
from coordlib.databases.sqlalchemy.registered import RegisteredEngine

# isort: split
from sqlalchemy.orm import Mapper, Session, object_mapper

__all__ = [
    "changed_objects",
    "checkouts_of",
    "connected_engines",
    "engine_of",
    "engines_in_use",
    "engines_to_flush",
    "explain_earlier_work",
    "has_unfinished_work",
]


def checkouts_of(session: Session) -> list[Checkout]:
    """Return the pool's objects for the connections that the session has open on registered engines."""
    return list(filter(None, map(checkout_of, internals.connections_of(session))))


def has_unfinished_work(session: Session) -> bool:
    return bool(engines_to_flush(session)) or any(checkout.has_unfinished_work for checkout in checkouts_of(session))


def explain_earlier_work(session: Session) -> str:
    for checkout in checkouts_of(session):
        if checkout.has_unfinished_work:
            return checkout.explain_earlier_work()
    return EARLIER_WORK


def changed_objects(session: Session) -> list[object]:
    return [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]


def engines_to_flush(session: Session) -> set[RegisteredEngine]:
    """Return the registered engines to which the session's next flush would write."""
    mappers = {object_mapper(instance) for instance in changed_objects(session)}
    return set(filter(None, (engine_of(session, mapper) for mapper in mappers)))


def engine_of(session: Session, mapper: Mapper[Any]) -> RegisteredEngine | None:
    try:
        return RegisteredEngine.of(session.get_bind(mapper))
    except Exception:
        return None  # the session has no engine, or needs more than a mapper to choose one


def connected_engines(session: Session) -> set[RegisteredEngine]:
    return set(filter(None, map(RegisteredEngine.of, internals.connections_of(session))))


def engines_in_use(session: Session) -> set[RegisteredEngine]:
    """Return the registered engines to which the session is connected, or to which its next flush would write."""
    return connected_engines(session) | engines_to_flush(session)
