"""
Keeping credentials out of configuration errors.

Sentry and pytest report the variables of each frame in a traceback, and a message may quote a credential that was given
for the wrong setting. So every entry point that takes or reads a credential is decorated with `hides_credentials`. Once
it has returned, the credential is only passed around inside objects whose `repr` omits it.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

from coordlib.errors import CoordError

__all__ = ["hides_credentials", "redact"]

F = TypeVar("F", bound=Callable[..., Any])

# In each pattern, the group is the text before the credential.
_CREDENTIALS: Final = (
    r"(coord(?:key)?1-)[\w-]{20,}",  # a secret or a client key, even a truncated one
    r"(:/+[^\s:/]*:)(?!password@)\S+(?=@)",  # the password in a URL, except for the placeholder in our examples
    r"(password=)(?:'[^']*'|\S+)",  # the password in a libpq connection string
    r"('etcds?://)[^']+",  # a quoted etcd URL, which may have been split at a comma or "=" in its password
)


def redact(text: str) -> str:
    """Replace the secrets, client keys and recognisable passwords in `text` with asterisks."""
    for pattern in _CREDENTIALS:
        text = re.sub(pattern, r"\1***", text)
    return text


def hides_credentials(function: F) -> F:
    """
    Decorate a function so that its errors reveal no credentials.

    A traceback keeps all its lines, but the frames from `function` downwards lose their variables. The messages of
    coordlib's errors are redacted. To drop a cause whose message may quote a credential, use `raise ... from None`.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        callers_error = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            del args, kwargs  # this frame is still running, so it cannot be cleared
            _clean(error, callers_error)
            raise

    return cast(F, call)


def _clean(error: BaseException | None, callers_error: BaseException | None) -> None:
    """Clean `error` and its causes, but not the exception that the caller was already handling."""
    seen = {id(callers_error)}
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        traceback.clear_frames(error.__traceback__)
        if isinstance(error, CoordError):
            error.message = redact(error.message)
            error.args = (error.message,)
        if error.__suppress_context__:
            error.__context__ = error.__cause__
        error = error.__context__
