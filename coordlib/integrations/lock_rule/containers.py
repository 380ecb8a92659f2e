"""
Preserving in-place changes to *containers*, such as JSON and ARRAY values, when an object is refreshed.

SQLAlchemy learns of such a change only from `flag_modified`, which may follow the query that refreshes the object. So
each container is copied when it is loaded or flushed, even outside locks. The copy shows which side has changed it.
"""

from __future__ import annotations

import marshal
import pickle
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from coordlib.errors import UsageError

# isort: split
from sqlalchemy import String, TypeDecorator
from sqlalchemy.orm import InstanceState, Mapper, Session, UOWTransaction
from sqlalchemy.types import Indexable, PickleType, TypeEngine

__all__ = ["Container", "columns_of", "find", "merge", "note_flush", "note_load"]

_COPIES: Final = "coordlib_containers"  # the attribute of an `InstanceState` that has a `Container` for each column


class Container(NamedTuple):
    """
    The value of a column, which the application may change in place.

    Attributes:
        original: The serialised value as the database last had it, or None if it was loaded before the ORM was watched.
        replaced: The container that a refresh has replaced with this one. The application may still refer to it.
    """

    value: Any
    original: bytes | None
    replaced: Container | None = None

    def differs_from(self, value: object) -> bool:
        """Return True if `value` is known to differ from the original."""
        if self.original is None or _dump(value) == self.original:
            return False
        load = pickle.loads if self.original.startswith(pickle.PROTO) else marshal.loads
        original = load(self.original)
        # NaN is unequal to itself, and only the older format is independent of reference counts.
        return not _is_equal(value, original) and _dump(value, version=2) != _dump(original, version=2)


def _dump(value: Any, version: int = marshal.version) -> bytes | None:
    with suppress(ValueError):
        return marshal.dumps(value, version)  # twice as fast as pickle, but only for built-in types
    with suppress(Exception):
        return pickle.dumps(value)
    return None


def _is_mutable(value: object) -> bool:
    return type(value).__hash__ in (None, object.__hash__)


def _is_equal(one: object, other: object) -> bool:
    with suppress(Exception):  # NumPy's arrays cannot be compared like this
        return bool(one == other)
    return False


@lru_cache(maxsize=4096)
def columns_of(mapper: Mapper[Any]) -> list[str]:
    """Return the names of the columns whose values can be containers."""
    return [column.key for column in mapper.column_attrs if _holds_containers(column.columns[0].type)]


def _holds_containers(kind: TypeEngine[Any]) -> bool:
    if not isinstance(kind, TypeDecorator) or isinstance(kind, PickleType):
        return isinstance(kind, Indexable | PickleType)
    converts = type(kind).process_result_value is not TypeDecorator.process_result_value  # perhaps from JSON text
    return _holds_containers(kind.impl_instance) or (converts and isinstance(kind.impl_instance, String))


def note_load(state: InstanceState[Any], names: Iterable[str]) -> None:
    """Copy the containers among the columns `names` that have not been copied yet."""
    copies = vars(state).setdefault(_COPIES, {})
    values = state.dict
    for name in names:
        value = values.get(name)
        if _is_mutable(value) and (name not in copies or copies[name].value is not value):
            copies[name] = Container(value, _dump(value))


def find(state: InstanceState[Any], names: Collection[str]) -> dict[str, Container]:
    """Return the containers among the loaded columns `names`."""
    copies = vars(state).get(_COPIES, {})
    return {
        name: copies[name] if name in copies and copies[name].value is value else Container(value, None)
        for name, value in state.dict.items()
        if name in names and _is_mutable(value)
    }


def merge(state: InstanceState[Any], earlier: dict[str, Container]) -> UsageError | None:
    """Restore each of the `earlier` containers unless the database has changed it. Return an error for a conflict."""
    copies = vars(state).setdefault(_COPIES, {})
    error = None
    for name, old in earlier.items():
        new = Container(state.dict.get(name), _dump(state.dict.get(name)))
        if _is_equal(old.value, new.value):
            new = old._replace(original=new.original)
        elif not old.differs_from(old.value):
            new = new._replace(replaced=old._replace(replaced=None))
        elif not old.differs_from(new.value):
            new = old
        else:
            error = _conflict_error(state, name)
        copies[name] = new
        state.dict[name] = new.value
    return error


def note_flush(session: Session, flush: UOWTransaction) -> None:
    """Copy the flushed containers. Fail the flush if the application has changed one that a refresh replaced."""
    for state in flush.states:
        names = columns_of(state.mapper)
        if not names:
            continue
        for name, new in find(state, state.committed_state.keys() & names).items():
            if not state.attrs[name].history.has_changes():
                continue  # it was only assigned to itself
            old = new.replaced
            # Without an original, the only sign is that the application has flagged a value that it has not changed.
            if old is not None and (old.differs_from(old.value) if old.original else not new.differs_from(new.value)):
                raise _conflict_error(state, name)
            vars(state).get(_COPIES, {}).pop(name, None)
        note_load(state, names)


def _conflict_error(state: InstanceState[Any], name: str) -> UsageError:
    return UsageError(
        f"{state.class_.__name__}.{name} was changed in place, but the database has a newer value than the one that "
        "was loaded before the lock, so the change was not stored. Query the object under the lock, and then change it"
    )
