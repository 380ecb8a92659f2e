"""
The deprecated names and options, and their warnings.

To remove one, delete it here and wherever it is used. See docs/reference/stability.md for the policy.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable, Iterable
from importlib import import_module

from coordlib.system import fork

log = logging.getLogger("coordlib")

# -- deprecated in 0.4


def warn_of_outside_transaction() -> None:
    message = "outside_transaction() is deprecated: put only the request in `with coordlib.independent():`"
    warnings.warn(message, DeprecationWarning, stacklevel=4)  # past the generator and its `__enter__`


def effect_options(
    is_on: bool | None, accepted: Iterable[str] | None, stacklevel: int = 4
) -> list[Callable[..., None]]:
    """Return the observers that a middleware's `report_effects` and `accepted_effects` ask for."""
    return _effect_observers("The options report_effects and accepted_effects", is_on, accepted, stacklevel)


def effect_settings(settings: object) -> list[Callable[..., None]]:
    """Return the observers that the same two options in Django's `settings` ask for."""
    names = ("COORDLIB_REPORT_EFFECTS", "COORDLIB_ACCEPTED_EFFECTS")
    is_on, accepted = (getattr(settings, name, None) for name in names)
    return _effect_observers(f"The settings {' and '.join(names)}", is_on, accepted, stacklevel=4)


def _effect_observers(
    names: str, is_on: bool | None, accepted: Iterable[str] | None, stacklevel: int
) -> list[Callable[..., None]]:
    if is_on is not None or accepted is not None:
        message = f"{names} are deprecated: call coordlib.testing.report_effects(accepted=[...]) in tests or staging"
        warnings.warn(message, DeprecationWarning, stacklevel=stacklevel)
        # Python hides that warning if a framework creates the middleware, as Django and Starlette do.
        log.warning("%s", message, extra={"event": "config.deprecated"})
    if not is_on:
        return []
    # This is the only way from production code into `coordlib.testing`, and it will be removed with these options.
    with fork.importing:
        effects = import_module("coordlib.testing.effects")
    return [effects.EffectCheck(accepted or ())]
