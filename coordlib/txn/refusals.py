"""
Refusals: errors that also abort the transaction, because the application may catch them or never read them.

When coordlib refuses to do something inside a transaction, raising an error is not enough: the transaction must also be
*doomed*, so that it cannot commit with part of its work missing. There are several ways to do both, depending on what
the refusing code has at hand:

* `Scope.refuse` is the usual way. It logs the reason and dooms the transaction, and its caller raises the result. The
  ORM adapters reach it as `CurrentTransaction.refuse`, and a job in a thread pool as `PoolJob.refuse`.
* `Scope.refuse_if_callee` is for a mistake that has changed nothing. An initiator may catch that and continue, but a
  callee is doomed, because its framework would hide the reason from the caller.
* `databases.outside.refusal` is for a user of a session or connection who may have no transaction at all.
* `SharedConnection.refuse` also fails the branch, so that its later statements are refused too.

Code that has no scope calls `Work.refuse`, and raises `TransactionRefused` itself. `as_refusal` converts an error that
was made before it was known to abort. It keeps the class and the code, so that `except ConfigError` still catches it.
"""

from __future__ import annotations

from typing import Final

from coordlib.errors import (
    ConfigError,
    FlavourError,
    RefusalReason,
    ResourceNotTwoPhase,
    TransactionRefused,
    UsageError,
)

__all__ = ["RefusedConfigError", "as_refusal"]


class RefusedConfigError(ConfigError, TransactionRefused):
    """A `ConfigError` that aborts the transaction."""


class RefusedFlavourError(FlavourError, TransactionRefused):
    """A `FlavourError` that aborts the transaction."""


class RefusedResourceNotTwoPhase(ResourceNotTwoPhase, TransactionRefused):
    """A `ResourceNotTwoPhase` that aborts the transaction."""


_REFUSALS: Final[dict[type[UsageError], type[TransactionRefused]]] = {
    UsageError: TransactionRefused,
    ConfigError: RefusedConfigError,
    FlavourError: RefusedFlavourError,
    ResourceNotTwoPhase: RefusedResourceNotTwoPhase,
}


def as_refusal(reason: RefusalReason, error: UsageError) -> UsageError:
    """
    Return the error to raise in place of `error`. For a `ConfigError`, the reason is always "configuration".

    Other classes are returned unchanged: a refusal, an application's own subclass, and errors such as `ClusterClosed`,
    which report that the transaction was already lost.
    """
    kind = _REFUSALS.get(type(error))
    if kind is None:
        return error
    if kind is RefusedConfigError:
        reason = "configuration"
    details = {**error.details, "reason": reason}
    return kind(error.message, **details).with_traceback(error.__traceback__)
