"""Tests of the exception hierarchy, error codes and the pickling of exceptions."""

from __future__ import annotations

import inspect
import pickle

import pytest

import coordlib
from coordlib import errors

ERROR_CLASSES = sorted(
    (value for value in vars(errors).values() if inspect.isclass(value) and issubclass(value, coordlib.CoordError)),
    key=lambda cls: cls.__name__,
)


@pytest.mark.parametrize("cls", ERROR_CLASSES, ids=lambda cls: cls.__name__)
def test_errors_survive_pickling(cls: type[coordlib.CoordError]) -> None:
    error = cls("what went wrong and what to do", term=3, leader_hint="n1")
    unpickled = pickle.loads(pickle.dumps(error))
    assert type(unpickled) is cls
    assert str(unpickled) == str(error)
    assert (unpickled.term, unpickled.leader_hint) == (3, "n1")


def test_error_codes_are_unique() -> None:
    codes = [cls.code for cls in ERROR_CLASSES]
    assert sorted(set(codes)) == sorted(codes)


def test_errors_have_the_right_base_classes_and_none_is_both_definite_and_indeterminate() -> None:
    for cls in ERROR_CLASSES:
        assert not (issubclass(cls, coordlib.DefiniteError) and issubclass(cls, coordlib.IndeterminateError))
    assert issubclass(coordlib.LockTimeout, coordlib.DefiniteError)
    assert issubclass(coordlib.LockTimeout, TimeoutError)
    assert issubclass(coordlib.CommitTimeout, coordlib.IndeterminateError)
    assert issubclass(coordlib.CommitTimeout, TimeoutError)
    assert issubclass(coordlib.errors.LeadershipLost, coordlib.IndeterminateError)
    assert issubclass(coordlib.KeyMissing, KeyError)
    assert issubclass(coordlib.errors.ForkedError, coordlib.UsageError)
    assert issubclass(coordlib.IdLeaseExpired, coordlib.DefiniteError)
    assert issubclass(coordlib.errors.IdOverflow, coordlib.DefiniteError)
    assert issubclass(coordlib.ServiceUnreachable, coordlib.DefiniteError)
    assert issubclass(coordlib.CallTimeout, coordlib.IndeterminateError)
    assert issubclass(coordlib.CallTimeout, TimeoutError)
    assert issubclass(coordlib.CallLost, coordlib.IndeterminateError)
