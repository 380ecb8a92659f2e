"""
The point at which `coordlib.testing` learns that an HTTP request has joined the transaction of its sender.

The middlewares call every function in `join_observers`. The check for side effects adds itself while it is turned on.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

__all__ = ["JoinObserver", "join_observers"]

JoinObserver = Callable[[str, str, object, Any], None]
"""
A function that a middleware calls inside the transaction, just before it passes the request on.

It receives the method, the path, the wrapped application, and the ASGI scope, WSGI environ or Django request.
"""

join_observers: Final[list[JoinObserver]] = []
"""The observers of all middlewares in this process. There are none in production."""
