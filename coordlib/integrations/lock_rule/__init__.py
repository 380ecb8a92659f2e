"""
Reporting what an ORM does to `coordlib.api.locks.rows`, which explains the rule that locks protect rows.

* `django` watches Django's connections. `connections` and `sessions` watch SQLAlchemy's, and `refreshing` makes its
  queries return what the database has, without losing a change inside its `containers`.
* `requests` notices when a thread begins another request or task.
* `fastapi` makes the locks of a Starlette or FastAPI request follow it across threads, and outlast its response.

The functions below are called as soon as a cluster object is created or started, because a transaction can take its
snapshot before the process takes its first lock. They are called again at each lock, in case the ORM was imported
later. Each imports its adapter only if the ORM's version is supported, and never fails.
"""

from __future__ import annotations

import logging
import re
import sys
from functools import cache
from typing import Final

__all__ = ["warn_of_django", "warn_of_sqlalchemy", "watch_connections", "watch_django", "watch_sessions"]

BOUNDS: Final = {"django": ("5.2.8", "6.2"), "sqlalchemy": ("2.0.41", "2.2")}
"""The first supported version of each ORM, and the first later one that is not. The extras have the same bounds."""


def watch_django() -> None:
    if _is_supported("django"):
        from coordlib.integrations.lock_rule import django

        django.PATCHES.install()


@cache
def watch_connections() -> None:
    if _is_supported("sqlalchemy"):
        from coordlib.integrations.lock_rule import connections

        connections.install()


@cache
def watch_sessions() -> None:
    if _is_supported("sqlalchemy"):
        from coordlib.integrations.lock_rule import refreshing, sessions

        sessions.install()
        refreshing.install()


def warn_of_django() -> None:
    _warn_if_unsupported("django")


def warn_of_sqlalchemy() -> None:
    _warn_if_unsupported("sqlalchemy")


def _warn_if_unsupported(orm: str) -> None:
    if not _is_supported(orm):
        logging.getLogger("coordlib").warning(
            "locks do not protect the rows that %s %s changes, because coordlib supports only versions from %s to "
            "before %s. Commit before you release a lock: it is not kept for you",
            orm,
            _version_of(orm),
            *BOUNDS[orm],
            extra={"event": "lock.rows-unprotected"},
        )


def _is_supported(orm: str) -> bool:
    first, end = BOUNDS[orm]
    return _numbers(first) <= _numbers(_version_of(orm)) < _numbers(end)


def _version_of(orm: str) -> str:
    return str(getattr(sys.modules.get(orm), "__version__", "of an unknown version"))


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
