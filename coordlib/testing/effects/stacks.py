"""
Reading a request's stack across threads and tasks, and finding the application's frames in it.

A report of `report_effects` names the application's line that caused an effect, but the effect may happen in a thread
or a task whose own stack does not contain that line. So when a request hands work to a thread or a task, the module
`handovers` saves the request's stack as the origin of that work. Where the thread's or task's own frames end,
`current_stack` continues with the origin.
"""

from __future__ import annotations

import inspect
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from coordlib.operations.aio import asyncio, running_loop

__all__ = [
    "Stack",
    "StackFrame",
    "application_frames",
    "current_stack",
    "passes_through",
    "run_with_origin",
    "task_origins",
]

_FRAMES_MAX: Final = 500  # outer frames are dropped

# The modules at which `current_stack` stops on its way outwards, because the remaining frames did not cause the effect.
_MIDDLEWARES: Final = ("coordlib.contrib.web", "coordlib.contrib.django")
_DJANGO_LAYER: Final = "django.core.handlers.exception"  # Django calls the view and each middleware through this
_EVENT_LOOPS: Final = ("asyncio.events", "asyncio.runners")  # these run a task, but did not create it

_DJANGO_APPS: Final = ("django.contrib.", "django.middleware.")  # parts of Django that may act as the application
_DJANGO_VIEWS: Final = ("django.views.generic.base", "rest_framework.viewsets")  # these define `as_view`
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")
_FRAMEWORKS: Final = (
    *("anyio", "asgiref", "django", "fastapi", "flask", "ninja", "rest_framework", "starlette", "werkzeug"),
    *("celery", "coordlib", "dramatiq", "huey", "kombu", "redis", "rq", "sentry_sdk"),
)


class StackFrame(NamedTuple):
    """The location of one call. Unlike a real frame, it can be stored without keeping any variables alive."""

    module: str
    file: str
    line: int
    function: str

    @property
    def package(self) -> str:
        return self.module.partition(".")[0]

    @property
    def is_installed(self) -> bool:
        """True if the code comes from an installed package."""
        return "/site-packages/" in self.file or "/dist-packages/" in self.file

    @property
    def is_infrastructure(self) -> bool:
        """True if the code belongs to the standard library or a known framework, or was generated."""
        is_standard = self.package in sys.stdlib_module_names and self.file.startswith(_STANDARD_LIBRARY)
        is_generated = self.file.startswith("<") and self.module != "__main__"
        return is_standard or is_generated or self.package in _FRAMEWORKS


Stack = tuple[StackFrame, ...]  # the innermost frame comes first

task_origins: Final[WeakKeyDictionary[object, Stack]] = WeakKeyDictionary()
"""The stack from which each task was created."""

_thread_origins: Final[WeakKeyDictionary[threading.Thread, Stack]] = WeakKeyDictionary()
"""The stack from which each thread was given the work that it is doing now."""


def run_with_origin(origin: Stack, function: Callable[..., object], /, *arguments: Any, **options: Any) -> object:
    """Call `function`, in which `current_stack` continues with `origin` instead of this thread's outer frames."""
    thread = threading.current_thread()
    outer = _thread_origins.get(thread, ())
    _thread_origins[thread] = origin
    try:
        return function(*arguments, **options)
    finally:
        _thread_origins[thread] = outer


def current_stack(*, with_views: bool = False) -> Stack:
    """
    Return the frames from the caller out to the nearest middleware, including those that handed the work over.

    Args:
        with_views: Whether to add a frame that points to the definition of a Django class-based view. A view that
            inherits all of its methods would otherwise not appear in the stack.
    """
    task = asyncio.current_task() if running_loop() else None
    task_origin = None
    loop_frame = None
    if task is not None:
        task_origin = task_origins.get(task)
        loop_frame = _frame_that_runs(task)
    frames: list[StackFrame] = []
    for frame, line in _walk_stack():
        module = str(frame.f_globals.get("__name__"))
        code = frame.f_code
        is_our_middleware = module in _MIDDLEWARES and "Middleware." in code.co_qualname
        if is_our_middleware or module == _DJANGO_LAYER:
            break
        # The task's own frames end here.
        if task_origin is not None and (module in _EVENT_LOOPS or frame is loop_frame):
            frames += task_origin
            break
        # The frames of the work that was handed to this thread end here.
        if code is run_with_origin.__code__:
            frames += _thread_origins.get(threading.current_thread(), ())
            break
        if not module.startswith("coordlib.testing.effects"):
            frames.append(StackFrame(module, code.co_filename, line, code.co_name))
        # `as_view` returns a function called `view`, whose variable `cls` is the view's class.
        if with_views and module in _DJANGO_VIEWS and code.co_name == "view":
            frames += _definition_of(frame.f_locals.get("cls"))
    return tuple(frames[:_FRAMES_MAX])


def _frame_that_runs(task: Any) -> FrameType | None:
    """
    Return the frame just outside the coroutine of the running `task`. The task's own frames end there.

    With asyncio's loop, this frame is in one of `_EVENT_LOOPS`. uvloop is compiled and has no frames, so there it may
    be in any module.
    """
    coroutine_frame: FrameType | None = getattr(task.get_coro(), "cr_frame", None)
    return None if coroutine_frame is None else coroutine_frame.f_back


def _walk_stack() -> Iterator[tuple[FrameType, int]]:
    """
    Yield each current frame with its line number, from the innermost outwards.

    SQLAlchemy runs an async query in a greenlet. The application's frames are then in the parent of that greenlet.
    """
    yield from traceback.walk_stack(inspect.currentframe())
    greenlet_module = sys.modules.get("greenlet")
    if greenlet_module is None:
        return
    greenlet = greenlet_module.getcurrent()
    if type(greenlet).__module__.startswith("sqlalchemy."):
        yield from traceback.walk_stack(greenlet.parent.gr_frame)


@lru_cache(maxsize=1024)
def _definition_of(view: Any) -> Stack:
    """Return a stack with one frame that points to the definition of the class `view`, or an empty stack."""
    try:
        file = inspect.getfile(view)
        _, line = inspect.getsourcelines(view)
        return (StackFrame(view.__module__, file, line, view.__name__),)
    except AttributeError, OSError, TypeError:  # a class that was generated has no source
        return ()


def passes_through(stack: Stack, *modules: str) -> bool:
    """Return True if a frame belongs to one of `modules` or their submodules."""
    prefixes = tuple(f"{module}." for module in modules)
    return any(f"{frame.module}.".startswith(prefixes) for frame in stack)


def application_frames(stack: Stack, handlers: Iterable[object]) -> Stack:
    """
    Return the frames that belong to the application.

    These are the frames that are neither infrastructure nor part of a library. A package in site-packages counts as a
    library unless it contains one of `handlers`, which are the request's view and the application's main module.
    """
    handler_packages = _packages_of(handlers)
    candidates = [frame for frame in stack if not frame.is_infrastructure]
    if any(frame.package in handler_packages for frame in candidates):
        return _without_libraries(candidates, handler_packages)
    # No handler's package is on the stack, so we have to guess. If all the code is in site-packages, one of Django's
    # own apps, such as the admin, may be serving the request.
    django_apps = tuple(frame for frame in stack if frame.module.startswith(_DJANGO_APPS))
    if django_apps and all(frame.is_installed for frame in candidates):
        return django_apps
    if not candidates:
        return ()
    # Otherwise, assume that the application is the first package that the framework has called.
    outermost = candidates[-1]
    return _without_libraries(candidates, {outermost.package})


def _without_libraries(frames: list[StackFrame], own_packages: set[str]) -> Stack:
    return tuple(frame for frame in frames if frame.package in own_packages or not frame.is_installed)


def _packages_of(handlers: Iterable[object]) -> set[str]:
    """Return the top-level packages of `handlers`, each of which is a function, the name of a module, or None."""
    packages = set()
    for handler in handlers:
        module = handler if isinstance(handler, str) else getattr(handler, "__module__", None)
        if module:
            packages.add(module.partition(".")[0])
    return packages
