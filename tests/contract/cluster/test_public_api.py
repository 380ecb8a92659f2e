"""Check that the public names are those listed in `__all__`, and that all of them are documented."""

from __future__ import annotations

import inspect

import pytest

import coordlib
import coordlib.types
from coordlib.api import public
from tests.support.clusters import SECRET

PUBLIC = {
    name: getattr(module, name) for module in (coordlib, coordlib.errors, coordlib.types) for name in module.__all__
}


def test_the_package_exports_only_the_common_names() -> None:
    assert len(coordlib.__all__) <= 80
    assert set(coordlib.__all__) - set(coordlib.errors.__all__) == {
        *public.__all__,
        "defer_until_commit",
        "independent",
    }


def test_the_public_names_are_sorted_and_complete() -> None:
    assert coordlib.__all__ == sorted(coordlib.__all__, key=lambda name: (not name.isupper(), name))
    assert all(getattr(coordlib, name) is not None for name in coordlib.__all__)
    listed = {
        name for name in dir(coordlib) if not name.startswith("_") and not inspect.ismodule(getattr(coordlib, name))
    }
    assert listed == set(coordlib.__all__)


def test_an_unknown_name_is_an_attribute_error() -> None:
    """The package loads its names lazily, so it has to raise this error itself."""
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        coordlib.nonsense  # type: ignore[attr-defined]  # noqa: B018


def test_every_public_name_is_documented() -> None:
    undocumented = []
    for name, value in PUBLIC.items():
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
                and not inspect.getdoc(getattr(value, attribute) if isinstance(member, classmethod) else member)
            ]
    assert undocumented == []


def test_signatures_and_reprs_contain_no_memory_addresses() -> None:
    classes = [value for value in PUBLIC.values() if inspect.isclass(value)]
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
