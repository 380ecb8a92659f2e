"""
The patches of Starlette and FastAPI.

* `dependencies` makes the lock of a dependency cover its view, and keeps it until the commit.
* `errors` reports to the current transaction the exceptions that become responses.
* `background` makes background tasks wait for the commit.
* `sessions` reopens a request's SQLAlchemy sessions for the background tasks that run after it.
* `threads` keeps a request that holds database rows from waiting for the worker threads of other requests.
"""

from typing import Final

from coordlib.patches import Library

STARLETTE: Final = Library("Starlette", "1.11")
