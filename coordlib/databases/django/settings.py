"""
Which databases a Django project uses in coordlib's transactions, according to its settings alone.

A worker or a management command loads no middleware, so it may never register those databases. coordlib still needs to
know about them there, in order to refuse writes that would silently bypass a transaction. This module is separate from
`resource` so that finding out needs none of Django's internals.
"""

from collections.abc import Collection
from typing import Final

from django.conf import settings

__all__ = ["configured_aliases"]

_MIDDLEWARE: Final = "coordlib.contrib.django.TransactionMiddleware"


def configured_aliases() -> Collection[str]:
    """Return the database aliases that the project registers, whether or not this process has done so."""
    if not settings.configured:
        return ()
    # Without COORDLIB_DATABASES, the middleware registers every database.
    by_default = settings.DATABASES if _MIDDLEWARE in settings.MIDDLEWARE else ()
    return getattr(settings, "COORDLIB_DATABASES", by_default)
