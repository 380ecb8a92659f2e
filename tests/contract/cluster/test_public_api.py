"""The public names are those listed in `__all__`, and all of them are documented."""

from __future__ import annotations

import inspect

import pytest

import coordlib
from tests.clusters import SECRET


def test_the_public_names_are_sorted_and_complete() -> None:
    """Each listed name exists, and a user who lists the package sees exactly these."""
    assert coordlib.__all__ == sorted(coordlib.__all__, key=lambda name: (not name.isupper(), name))
    assert all(getattr(coordlib, name) is not None for name in coordlib.__all__)
    public = {
        name
        for name in dir(coordlib)
        if not name.startswith("_") and not inspect.ismodule(getattr(coordlib, name))
    }
    assert public == set(coordlib.__all__)


def test_an_unknown_name_is_an_attribute_error() -> None:
    """Names load on first use; one that does not exist fails as in any module."""
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        coordlib.nonsense  # noqa: B018


def test_every_public_name_is_documented() -> None:
    """Every class and function, and every public method of every class."""
    undocumented = []
    for name in coordlib.__all__:
        value = getattr(coordlib, name)
        if not (inspect.isclass(value) or inspect.isfunction(value)):
            continue
        if not inspect.getdoc(value):
            undocumented.append(name)
        if inspect.isclass(value) and value.__module__.startswith("coordlib."):
            undocumented += [
                f"{name}.{attribute}"
                for attribute, member in vars(value).items()
                if not attribute.startswith("_")
                and (inspect.isfunction(member) or isinstance(member, property | classmethod))
                and not inspect.getdoc(
                    getattr(value, attribute) if isinstance(member, classmethod) else member
                )
            ]
    assert undocumented == []


def test_signatures_and_handles_say_what_they_are() -> None:
    """In `help()` and in a log, and not at which address they are."""
    classes = [value for name in coordlib.__all__ if inspect.isclass(value := getattr(coordlib, name))]
    signatures = {
        f"{kind.__name__}.{name}": str(inspect.signature(method))
        for kind in classes
        for name, method in inspect.getmembers(kind, inspect.isfunction)
    }
    assert {name: text for name, text in signatures.items() if " at 0x" in text} == {}
    assert repr(coordlib.local()) == "<coordlib.Cluster 'local'>"
    assert repr(coordlib.connect("tcp://10.0.0.1:7400", cluster="shop", secret=SECRET)) == (
        "<coordlib.Cluster 'shop', client>"
    )
