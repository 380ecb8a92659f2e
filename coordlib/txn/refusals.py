"""
Refusals: errors that also abort the transaction, because the application may catch them or never read them.

When coordlib refuses to do something inside a transaction, raising an error is not enough: the transaction must also be
doomed, so that it cannot commit with part of its work missing. The error that reports this is a `TransactionRefused`.

Some code raises an ordinary `UsageError` without knowing that it will abort a transaction. `as_refusal` converts such
an error. The result is a `TransactionRefused`, but is also an instance of the original class, so that a handler such as
`except ConfigError` still catches it.

This module does not doom anything itself. Which function does depends on what the refusing code has at hand:

* `Scope.refuse` is the usual way. A `Scope` is the state that the code inside one transaction shares. The method logs
  the reason, dooms the transaction, and returns the error to raise. The ORM adapters reach it as
  `CurrentTransaction.refuse`, and a job in a thread pool as `PoolJob.refuse`.
* `Scope.refuse_if_callee` is for a mistake that has changed nothing. The initiator may catch the error and continue. A
  callee is doomed, because its web framework would otherwise hide the reason from its caller.
* `databases.outside.refusal` is for code that uses an ORM's session or connection, and may have no transaction at all.
* `SharedConnection.refuse` also marks a SQLAlchemy connection as failed, so that its later statements are refused too.
* Code that has only the transaction's record calls `Work.refuse`, and raises `TransactionRefused` itself.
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
    Return the `TransactionRefused` to raise in place of `error`, with the same message and traceback.

    `reason` becomes the reason of the new error, except that a `ConfigError` always gets "configuration".

    Only the exact classes in `_REFUSALS` are converted. Any other error is returned unchanged: one that is a refusal
    already, an application's own subclass, or an error such as `ClusterClosed`, which reports that the transaction was
    already lost.
    """
    kind = _REFUSALS.get(type(error))
    if kind is None:
        return error
    if kind is RefusedConfigError:
        reason = "configuration"
    details = {**error.details, "reason": reason}
    return kind(error.message, **details).with_traceback(error.__traceback__)
