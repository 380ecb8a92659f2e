"""
Deciding which side effects and unlocked writes to log, and wording the reports.

`sources` calls `Reporter.report` for each side effect. `unlocked` calls the other two methods for each *unlocked
write*, which is an SQL statement that depends on rows that were read without a lock.

A report names a *place*, which is the innermost frame of the application's own code. Nothing is reported for a place
that the application has *accepted*, by listing it in `report_effects(accepted=...)`. To avoid repeating itself, the
reporter also remembers each *route* that it has reported, which is the sequence of the application's frames that led to
the place. Every `Stack` here starts with the innermost frame.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from coordlib.api.context.scope import Scope
from coordlib.api.on_commit.deferral import is_deferring
from coordlib.errors import ConfigError
from coordlib.integrations import MODULES
from coordlib.testing.effects.stacks import Stack, StackFrame, application_frames, current_stack, passes_through

__all__ = ["CheckedRequest", "Reporter", "SideEffect"]

log = logging.getLogger("coordlib")

_ROUTES_MAX: Final = 10_000  # once this many routes are remembered, all are forgotten, so reports may repeat
_FILES_PER_PLACE_MAX: Final = 20  # the most reports that one request gets for the files that one place changes
_PLACE: Final = re.compile(r".+\.py(:\S+)?")  # a file, optionally followed by a function or a line number

# The effects of these modules are never reported, because they are not the request's work.
_HOUSEKEEPING: Final = (
    *("importlib._bootstrap", "_frozen_importlib", "logging", "loguru._handler", "structlog", "sentry_sdk.worker"),
    *("coordlib.node", "coordlib.storage", "coordlib.system", "ctypes.util", "platform", "jinja2.bccache"),
)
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
    """Something that a request is about to do, and that an abort cannot undo."""

    action: str  # such as "wrote /srv/media/a.png"
    remedy: str = "Do it in cluster.on_commit()"
    files: tuple[str, ...] = ()  # the absolute paths of the files that it affects
    unless_by: tuple[str, ...] = ()  # the libraries that may do this without a report


@dataclass
class CheckedRequest:
    """
    A joined request whose effects are reported.

    Attributes:
        scope: The state of the caller's transaction, which the request has joined.
        find_handlers: Returns the request's view and the application's main module, from which `application_frames`
            learns which packages are the application's own.
        scratch_paths: The temporary files and directories that the request has created, which it may change freely.
        reported_files: The `SideEffect.files` that have been reported, by (place, remedy). The remedy serves to tell
            the kinds of effect apart.
    """

    reporter: Reporter
    scope: Scope
    method: str
    path: str
    find_handlers: Callable[[], Iterable[object]]
    scratch_paths: set[str] = field(default_factory=set)
    reported_files: dict[tuple[StackFrame, str], set[tuple[str, ...]]] = field(default_factory=dict)

    def is_scratch(self, file: str) -> bool:
        """Return True if `file` is one of the `scratch_paths`, or is inside one."""
        return not self.scratch_paths.isdisjoint([file, *map(str, Path(file).parents)])

    def split(self, stack: Stack) -> tuple[Stack, Stack]:
        """
        Return the application's frames, and the frames of the libraries that the innermost one has called.

        If no frame belongs to the application, the whole stack stands in for both.
        """
        own_frames = application_frames(stack, self.find_handlers())
        if not own_frames:
            return stack, stack
        return own_frames, stack[: stack.index(own_frames[0])]


class Reporter:
    """
    Logs an effect for the first request that reaches it by a given route through the application's code.

    A helper that two handlers share is therefore reported for both, but "/orders/1" and "/orders/2" count as one.
    """

    def __init__(self, accepted: Iterable[str]) -> None:
        places = [accepted] if isinstance(accepted, str) else list(accepted)
        if not all(isinstance(place, str) and _PLACE.fullmatch(place) for place in places):
            raise ConfigError(
                f"an accepted effect is a place like 'shop/views.py:upload' or 'shop/views.py:42'; got {places!r}"
            )
        # The leading slash keeps "shop/views.py" from matching the end of "workshop/views.py".
        self._accepted = tuple("/" + place.lstrip("/") for place in places)
        # The routes that have been reported, each with the claimant that reached it first (see `_claim_route`).
        self._routes: dict[object, object] = {}

    def report(self, request: CheckedRequest, effect: SideEffect) -> None:
        """Log `effect`, unless it is harmless, has been accepted, or has been reported before."""
        if effect.files and all(map(request.is_scratch, effect.files)):
            return
        stack = current_stack()
        if not stack or passes_through(stack, *_HOUSEKEEPING):
            return
        own_frames, libraries = request.split(stack)
        place = own_frames[0]
        if passes_through(libraries, *effect.unless_by) or self._is_accepted((*libraries, place)):
            return

        reportable = _allow_for_deferral(effect, libraries)
        if reportable is not None and self._is_new(request, own_frames, reportable):
            log.warning(
                '%s %s at %s:%s, which an abort cannot undo. %s. If it is harmless, add "%s" to the accepted effects',
                _printable(f"{request.method} {request.path}"),
                _printable(reportable.action),
                place.file,
                place.line,
                reportable.remedy,
                _accepted_entry(place),
                extra={"event": "transaction.side-effect"},
            )

    def report_reading_write(self, request: str, table: str, statement: Stack) -> None:
        """Log a write that reads other rows itself, as in a subquery, and was not preceded by a lock."""
        self.report_write(request, table, read=statement, write=statement, remedy=_ATOMIC_REMEDY)

    def report_write(self, request: str, table: str, read: Stack, write: Stack, remedy: str = _LOCK_REMEDY) -> None:
        """
        Log a write to `table` that follows an unlocked read, given the stacks of those two statements.

        The route includes the read's frames, because the writes of many handlers may come from one shared commit.
        """
        read_route, read_libraries = _split_query(read)
        write_route, write_libraries = _split_query(write)
        reader = read_route[0]
        writer = write_route[0]
        if self._is_accepted((*read_libraries, reader, *write_libraries, writer)):
            return
        # Each call is a new claimant, so a route is reported only once, even within one request.
        if self._claim_route((table, read_route, write_route), claimant=object()):
            log.warning(
                "%s wrote to %s at %s:%s after reading it without a lock at %s:%s. %s. "
                'If it is harmless, add "%s" to the accepted effects',
                _printable(request),
                table,
                writer.file,
                writer.line,
                reader.file,
                reader.line,
                remedy,
                _accepted_entry(reader),
                extra={"event": "transaction.unlocked-write"},
            )

    def _is_accepted(self, frames: Stack) -> bool:
        """Return True if the application has accepted the file, the line or the function of one of `frames`."""
        for frame in frames:
            spellings = (f"/{frame.file}", f"/{frame.file}:{frame.line}", f"/{frame.file}:{frame.function}")
            if any(spelling.endswith(self._accepted) for spelling in spellings):
                return True
        return False

    def _is_new(self, request: CheckedRequest, own_frames: Stack, effect: SideEffect) -> bool:
        """
        Record `effect`, which `own_frames` have caused, and return True if it should be logged.

        Only the first request on a route is reported, but it gets a report for each file that the place changes.
        """
        place = own_frames[0]
        reported_files = request.reported_files.setdefault((place, effect.remedy), set())
        # Each request has its own `reported_files` set, so the set can stand for the request as the claimant.
        if not self._claim_route((request.method, own_frames, effect.remedy), claimant=reported_files):
            return False
        if effect.files in reported_files or len(reported_files) >= _FILES_PER_PLACE_MAX:
            return False
        reported_files.add(effect.files)
        return True

    def _claim_route(self, route: object, claimant: object) -> bool:
        """Give `route` to `claimant`, which is any object, if it is unclaimed. Return True if `claimant` now has it."""
        if len(self._routes) >= _ROUTES_MAX:
            self._routes.clear()
        return self._routes.setdefault(route, claimant) is claimant  # in one step, because requests run concurrently


def _split_query(stack: Stack) -> tuple[Stack, Stack]:
    """Split the stack of a statement like `CheckedRequest.split`, but without knowing the request's handlers."""
    frames = tuple(frame for frame in stack if frame.package != "sqlalchemy")
    # Treat the outermost module that is not a framework's as the handler. Without a handler, an application that is
    # installed in site-packages would count as a library, and we would name a Django decorator around its view instead.
    modules = [frame.module for frame in frames if not frame.is_infrastructure]
    own_frames = application_frames(frames, handlers=modules[-1:])
    if not own_frames:
        # Fall back on the outermost frame that is not coordlib's, or else on the whole stack.
        foreign = tuple(frame for frame in stack if frame.package != "coordlib")
        own_frames = foreign[-1:] or stack
    return own_frames, stack[: stack.index(own_frames[0])]


def _accepted_entry(place: StackFrame) -> str:
    """Return the entry of `accepted` that would silence `place`, such as "shop/views.py:upload"."""
    folder_and_file = "/".join(place.file.split("/")[-2:])
    return f"{folder_and_file}:{place.function}"


def _allow_for_deferral(effect: SideEffect, libraries: Stack) -> SideEffect | None:
    """Return the effect to report, which is normally `effect`, or None if it is a message that needs no report."""
    for library, module in MODULES.items():
        if not passes_through(libraries, module):
            continue
        if not is_deferring():
            # Report the message itself instead of the write or connection that carries it.
            remedy = "This thread is outside the transaction, so start it in cluster.on_commit()"
            effect = SideEffect(f"sent a message through {library}", remedy)
        elif passes_through(libraries, "coordlib.integrations"):
            return None  # coordlib's adapter for the library has dealt with the message
    return effect


def _printable(text: str) -> str:
    """Escape any control characters, such as a line break in a request's path, before `text` is logged."""
    return text if text.isprintable() else repr(text)
