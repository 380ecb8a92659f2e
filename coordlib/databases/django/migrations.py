"""
How Django writes an id generator into a migration.

A model's field may have `default=ids.mint`, but a migration cannot refer to a method of a live object. Django therefore
asks the default for a function call that recreates it, and this module answers with a call of `id_default`.

Every id generator uses this module, so it must not import Django.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from coordlib.ids.layout import DEFAULT, Layout

__all__ = ["deconstruct_default"]


def deconstruct_default(name: str, layout: Layout) -> tuple[str, tuple[str], dict[str, Any]]:
    """Return the import path and arguments that Django writes into a migration for a field with `default=ids.mint`."""
    options = {} if layout == DEFAULT else dataclasses.asdict(layout)
    return "coordlib.contrib.django.id_default", (name,), options
