"""Deciding which effects to log, and wording the reports."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from coordlib.api.context.deferral import is_deferring
from coordlib.api.context.scope import Scope
from coordlib.errors import ConfigError
from coordlib.integrations.queues import QUEUE_CLASSES, has_choice, is_deferred
from coordlib.testing.effects.stacks import Stack, StackFrame, application_frames, current_stack, passes_through

__all__ = ["CheckedRequest", "Reporter", "SideEffect"]

log = logging.getLogger("coordlib")

_ROUTES_MAX: Final = 10_000  # at this number we forget them all, so reports may repeat
_FILES_PER_LINE_MAX: Final = 20  # further files are not named
_PLACE: Final = re.compile(r".+\.py(:\S+)?")

_HOUSEKEEPING: Final = (
    *("importlib._bootstrap", "_frozen_importlib", "logging", "loguru._handler", "structlog", "sentry_sdk.worker"),
    *("coordlib.node", "coordlib.storage", "coordlib.system", "ctypes.util", "platform", "jinja2.bccache"),
)
_DEFERRABLE: Final = {name: name for name in QUEUE_CLASSES} | {"django-mail": "django.core.mail"}
_LOCK_REMEDY: Final = (
    "Another request may change it in between, so read with select_for_update() or with_for_update() in the database "
    "transaction that writes. Before a count or an insert, lock a parent row instead"
)
_ATOMIC_REMEDY: Final = (
    "The statement reads other rows, and would use their old versions if it had to wait. Select the rows to write by "
    "key, and run it in a database transaction such as atomic(), so that coordlib can lock them first. A GET request "
    "also needs locking_rows()"
)


class SideEffect(NamedTuple):
    action: str  # such as "wrote /srv/media/a.png"
    remedy: str = "Do it in cluster.on_commit()"
    files: tuple[str, ...] = ()
    unless_by: tuple[str, ...] = ()  # the libraries that may do this without a report


@dataclass
class CheckedRequest:
    """A joined request whose effects are reported."""

    reporter: Reporter
    scope: Scope
    method: str
    path: str
    find_handlers: Callable[[], Iterable[object]]
    scratch_paths: set[str] = field(default_factory=set)
    named_files: dict[object, set[tuple[str, ...]]] = field(default_factory=dict)  # by line and kind of effect

    def is_scratch(self, file: str) -> bool:
        return not self.scratch_paths.isdisjoint([file, *map(str, Path(file).parents)])

    def split(self, stack: Stack) -> tuple[Stack, Stack]:
        """Return the application's frames, and the frames of the libraries that the innermost one has called."""
        own = application_frames(stack, self.find_handlers())
        return (own, stack[: stack.index(own[0])]) if own else (stack, stack)


class Reporter:
    """
    Logs an effect for the first request that reaches it by a given route through the application's code.

    A helper that two handlers share is therefore reported for both, but "/orders/1" and "/orders/2" count as one.
    """

    def __init__(self, accepted: Iterable[str]) -> None:
        places = [accepted] if isinstance(accepted, str) else list(accepted)
        if not all(isinstance(each, str) and _PLACE.fullmatch(each) for each in places):
            raise ConfigError(
                f"an accepted effect is a place like 'shop/views.py:upload' or 'shop/views.py:42'; got {places!r}"
            )
        self._accepted = tuple("/" + each.lstrip("/") for each in places)
        self._routes: dict[object, object] = {}  # each value belongs to the first request

    def report(self, request: CheckedRequest, effect: SideEffect) -> None:
        if effect.files and all(map(request.is_scratch, effect.files)):
            return
        stack = current_stack()
        if not stack or passes_through(stack, *_HOUSEKEEPING):
            return
        own, libraries = request.split(stack)
        place = own[0]
        if passes_through(libraries, *effect.unless_by) or self._is_accepted((*libraries, place)):
            return
        for name, module in _DEFERRABLE.items():
            if passes_through(libraries, module):
                if not (has_choice(name) and is_deferring()):
                    effect = _message(name)
                elif not is_deferred(name) or passes_through(libraries, "coordlib.integrations"):
                    return  # it is independent, or the adapter has dealt with it
        if self._is_new(request, own, effect):
            log.warning(
                '%s %s at %s:%s, which an abort cannot undo. %s. If it is harmless, add "%s" to the accepted effects',
                *(_printable(f"{request.method} {request.path}"), _printable(effect.action), place.file, place.line),
                *(effect.remedy, _entry(place)),
                extra={"event": "transaction.side-effect"},
            )

    def report_reading_write(self, request: str, table: str, statement: Stack) -> None:
        """Log a write that reads other rows itself, and was not preceded by a lock."""
        self.report_write(request, table, statement, statement, _ATOMIC_REMEDY)

    def report_write(self, request: str, table: str, read: Stack, write: Stack, remedy: str = _LOCK_REMEDY) -> None:
        """Log a write that follows an unlocked read. Many handlers may share one commit, so the read counts too."""
        readers, read_libraries = _split_query(read)
        writers, write_libraries = _split_query(write)
        reader = readers[0]
        writer = writers[0]
        if self._is_accepted((*read_libraries, reader, *write_libraries, writer)):
            return
        if len(self._routes) >= _ROUTES_MAX:
            self._routes.clear()
        if self._routes.setdefault((table, readers, writers), token := object()) is token:
            log.warning(
                "%s wrote to %s at %s:%s after reading it without a lock at %s:%s. %s. "
                'If it is harmless, add "%s" to the accepted effects',
                *(_printable(request), table, writer.file, writer.line, reader.file, reader.line),
                *(remedy, _entry(reader)),
                extra={"event": "transaction.unlocked-write"},
            )

    def _is_accepted(self, frames: Stack) -> bool:
        return any(
            f"/{frame.file}{detail}".endswith(self._accepted)
            for frame in frames
            for detail in ("", f":{frame.line}", f":{frame.function}")
        )

    def _is_new(self, request: CheckedRequest, own: Stack, effect: SideEffect) -> bool:
        if len(self._routes) >= _ROUTES_MAX:
            self._routes.clear()
        named = request.named_files.setdefault((own[0], effect.remedy), set())
        is_first_request = self._routes.setdefault((request.method, own, effect.remedy), named) is named
        if not is_first_request or effect.files in named or len(named) >= _FILES_PER_LINE_MAX:
            return False
        named.add(effect.files)
        return True


def _split_query(stack: Stack) -> tuple[Stack, Stack]:
    """Split the stack of a statement like `CheckedRequest.split`, but without knowing the request's handlers."""
    frames = tuple(frame for frame in stack if frame.package != "sqlalchemy")
    # Prefer an installed application to the decorators of Django's that surround its views.
    own = application_frames(frames, [frame.module for frame in frames if not frame.is_infrastructure][-1:])
    own = own or tuple(frame for frame in stack if frame.package != "coordlib")[-1:] or stack
    return own, stack[: stack.index(own[0])]


def _entry(place: StackFrame) -> str:
    return f"{'/'.join(place.file.split('/')[-2:])}:{place.function}"


def _message(library: str) -> SideEffect:
    action = f"sent a message through {library}"
    if has_choice(library):
        return SideEffect(action, "This thread is outside the transaction, so start it in cluster.on_commit()")
    return SideEffect(action, f'Call coordlib.defer_until_commit("{library}") at start-up')


def _printable(text: str) -> str:
    return text if text.isprintable() else repr(text)
