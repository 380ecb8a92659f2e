"""Tests of the exception hierarchy, error codes and the pickling of exceptions."""

from __future__ import annotations

import ast
import inspect
import pickle
import re
from pathlib import Path
from typing import get_args

import pytest

import coordlib
from coordlib import errors
from coordlib.machine import commands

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
    assert (unpickled.term, unpickled.leader_hint) == (3, "n1")  # type: ignore[attr-defined]


def test_the_details_from_a_peer_become_attributes_but_do_not_hide_those_of_the_class() -> None:
    sent = errors.QuotaExceeded("full", limit="disk", code="other", retryable=True, details=1)
    error = commands.error_reply(commands.encode_error(sent))
    assert isinstance(error, errors.QuotaExceeded)
    assert (error.limit, error.code, error.retryable, error.details["details"]) == ("disk", "quota", False, 1)


def test_an_attribute_that_is_not_always_known_has_a_default() -> None:
    assert errors.QuotaExceeded("full").limit == ""
    assert errors.CommitTimeout("no reply").request_id == 0
    assert errors.MemberRemoved("removed").node == ""


@pytest.fixture(scope="module")
def sources() -> dict[Path, str]:
    return {path: path.read_text("utf-8") for path in Path(coordlib.__file__).parent.rglob("*.py")}


def test_errors_are_created_with_every_declared_attribute_that_has_no_default(sources: dict[Path, str]) -> None:
    required = {
        cls.__name__: names
        for cls in ERROR_CLASSES
        if (names := {name for base in cls.__mro__ for name in inspect.get_annotations(base) if not hasattr(cls, name)})
    }
    assert required["TransactionConflict"] == {"reason", "gtid"}
    for path, source in sources.items():
        if not any(f"{name}(" in source for name in required):
            continue
        for call in ast.walk(ast.parse(source)):
            if isinstance(call, ast.Call) and isinstance(call.func, ast.Name) and call.func.id in required:
                given = {keyword.arg for keyword in call.keywords}  # None stands for the **details of another error
                assert None in given or required[call.func.id] <= given, f"{path}:{call.lineno}"


def test_the_code_of_every_error_is_a_possible_reason_for_an_abort(sources: dict[Path, str]) -> None:
    codes = {code for source in sources.values() for code in re.findall(r'^    code = "(.+?)"', source, re.M)}
    assert "no-quorum" in codes
    assert codes <= set(get_args(errors.AbortReason))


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
