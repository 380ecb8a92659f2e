"""Django: errors in views, and mail. Its ORM is in `coordlib.databases.django`, and its middleware in `contrib`."""

from importlib import import_module

from coordlib.api.context.variables import ADOPT_VARIABLES

__all__ = ["check_asgiref"]


def check_asgiref() -> None:
    """Record a misfit now if asgiref lacks the private function that hooks will need. See `coordlib.patches`."""
    ADOPT_VARIABLES.read(import_module(ADOPT_VARIABLES.module))
