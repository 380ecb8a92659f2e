"""
The mechanism by which coordlib replaces functions of other libraries, and the patches of Python's own thread pools.

This package is private, and knows nothing about the cluster or about any framework. It is the tool with which
`coordlib.integrations` adapts to frameworks automatically, whereas `coordlib.contrib` has the adapters that an
application sets up itself. `coordlib.frameworks` replaces nothing: it is an interface that the core calls.

Every replacement is made through a declaration, which `make docs` lists in docs/reference/patches.md. The declarations
live with the code that needs them: on the wrappers in `coordlib.integrations`, and in the `catalogue` module of each
package in `coordlib.databases`. Declaring a patch has no effect on its target::

    PATCHES.install()  # a `PatchSet`, for the whole process
    catalogue.PYMYSQL_QUERY.apply(connection, query)  # a `Patch`, for one object, until `remove`

A patch that does not fit the installed version of its library is a *misfit*, and is left out. If safety depends on it,
`check` raises from then on. coordlib calls `check` when a middleware, a database or a queue is set up, and again in
every transaction.

`ASGIMiddleware` does not raise for a misfit. It fails the server's lifespan instead, or only logs the problem if the
server has no lifespan. If a task queue's patch is a misfit and `defer_until_commit()` is not in use, only a callee's
attempts to send are refused. The parts of django-rq that coordlib relies on, and those of FastAPI's background tasks,
are checked on first use.

The web frameworks are patched because their signals, such as `got_request_exception`, omit the exceptions that a
handler turns into a response. A half-finished request could then commit.
"""

from coordlib.patches.patch import PYTHON, Function, Library, Patch, PatchSet, PrivateName, When, check

__all__ = ["PYTHON", "Function", "Library", "Patch", "PatchSet", "PrivateName", "When", "check"]
