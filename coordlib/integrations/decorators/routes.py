"""
Recognising the views of Flask, Starlette and FastAPI, so that coordlib's decorators can refuse to stand above a route.

A route's decorator registers the function and returns it unchanged, so requests would bypass any decorator above it.
The frameworks leave no mark on the function, and have no hook. So we patch the methods that add a route, and remember
the latest view. A decorator that receives that view is above its route, unless the `def` statement has already ended.

The patches are installed when a process first uses one of our decorators, which may be too late for the route below
it. So the existing routes are searched once, at that moment.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType
from typing import Any, Final
from weakref import WeakSet

from coordlib.frameworks import view_detectors
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["FASTAPI_ROUTES", "is_new_view", "watch_flask", "watch_starlette"]

FLASK_ROUTES: Final = PatchSet(Library("Flask", "3.1"), When.DECORATION)
STARLETTE_ROUTES: Final = PatchSet(Library("Starlette", "1.11"), When.DECORATION)
FASTAPI_ROUTES: Final = PatchSet(Library("FastAPI", "0.168 to 0.171"), When.DECORATION)
_REASON: Final = "Lets coordlib's decorators refuse to stand above a route."

_latest_views: Final[WeakSet[FunctionType]] = WeakSet()


def is_new_view(target: object) -> bool:
    """Return True if a route has just registered `target`, and the decorators of its `def` may still be running."""
    if type(target) is not FunctionType or target not in _latest_views:
        return False
    # A `def` statement binds its name last. After that, the application is deriving a second function from the view.
    # We cannot see the names of an enclosing function or class.
    defined = inspect.unwrap(target)
    bound = getattr(defined, "__globals__", {}).get(target.__name__)
    return type(bound) is not FunctionType or inspect.unwrap(bound) is not defined


view_detectors.append(is_new_view)  # no view is known before this module is imported


def watch_flask() -> None:
    FLASK_ROUTES.install()
    flask = sys.modules["flask"]
    for app in _instances_of(flask.Flask):
        _remember(list(getattr(app, "view_functions", {}).values())[-1:])
    for blueprint in _instances_of(flask.Blueprint):
        for add_rule in getattr(blueprint, "deferred_functions", [])[-1:]:  # a closure over the rule's arguments
            _remember(cell.cell_contents for cell in getattr(add_rule, "__closure__", None) or ())


def watch_starlette() -> None:
    STARLETTE_ROUTES.install()
    for router in _instances_of(sys.modules["starlette.routing"].Router):  # FastAPI's routers are among them
        _remember(getattr(route, "endpoint", None) for route in getattr(router, "routes", [])[-1:])


def _instances_of(cls: type) -> Iterator[Any]:
    # Do not use isinstance(), which would make every lazy proxy in the process look up its target.
    return (each for each in gc.get_objects() if cls in type(each).__mro__)


def _remember(candidates: Iterable[object]) -> None:
    _latest_views.update(each for each in candidates if type(each) is FunctionType)


@FLASK_ROUTES.wrapper("flask", "Flask.add_url_rule", "Blueprint.add_url_rule", reason=_REASON, is_essential=False)
@STARLETTE_ROUTES.wrapper(
    "starlette.routing", "Router.add_route", "Router.add_websocket_route", reason=_REASON, is_essential=False
)
@FASTAPI_ROUTES.wrapper(
    "fastapi", "APIRouter.add_api_route", "APIRouter.add_api_websocket_route", reason=_REASON, is_essential=False
)
def _wrap_add_route(add_route: Function) -> Function:
    def add_and_remember(*arguments: Any, **options: Any) -> Any:
        _latest_views.clear()
        _remember([*arguments, options.get("view_func"), options.get("endpoint")])
        return add_route(*arguments, **options)

    return add_and_remember
