"""What a Django project's settings say about coordlib. Unlike the resource, this needs none of Django's internals."""

from collections.abc import Collection
from typing import Final

from django.conf import settings

__all__ = ["configured_aliases"]

_MIDDLEWARE: Final = "coordlib.contrib.django.TransactionMiddleware"


def configured_aliases() -> Collection[str]:
    """Return the database aliases that the project registers, whether or not this process has done so."""
    if not settings.configured:
        return ()
    by_default = settings.DATABASES if _MIDDLEWARE in settings.MIDDLEWARE else ()
    return getattr(settings, "COORDLIB_DATABASES", by_default)
