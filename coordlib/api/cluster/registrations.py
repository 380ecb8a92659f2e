"""
The databases and services that an application has declared, and their registration in the current process.

An application *declares* a database with `Cluster.resource`, and a service with `Cluster.participant`. To *register*
either is to make it usable in this process, which needs a session with the cluster. Declarations usually run at import
time, before there is a session, and they must also apply in forked children and after a restart. So the `Registrar`
records each declaration. A registration that cannot be done immediately is *pending*. A background thread waits until
the driver has a session, and then retries until it succeeds.

A service is not even pending until the application calls `host_services`. A forked child, or a cluster object that has
been restarted, has to make that call again.

Hosting is separate from declaring a service and from `start()`, because both usually run at import time, and a module
cannot know whether a server, a shell or a migration is importing it. A forked child does not inherit hosting, because
it may be a pool's worker that exits at any moment.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

from coordlib.api.base import NodeDriver
from coordlib.errors import StorageFailed, UsageError
from coordlib.operations.backoff import backoff
from coordlib.operations.pool import join
from coordlib.system.threads import DaemonThread
from coordlib.txn.branches import Resource

__all__ = ["Registrar", "Registration"]

log = logging.getLogger("coordlib")

RETRY_SECONDS: Final = 0.1
"""The interval at which pending registrations check for a session. It doubles after each failed attempt."""

RETRY_SECONDS_MAX: Final = 1.0


@dataclass(frozen=True, eq=False)
class Registration:
    """
    A declared resource or service.

    Attributes:
        subject: For a resource, the `Resource` object. For a service, a string such as "service 'billing'", which
            appears in messages and is compared to detect duplicate names.
        register: A function that makes the resource or service available in the calling process. It raises
            StorageFailed while another process owns the service's journal, the record of its prepared transactions.
    """

    subject: object
    register: Callable[[], None]
    is_service: bool = False


class Registrar:
    """A thread-safe helper that registers the declared databases and services once this process has a session."""

    def __init__(self, declared: Iterable[Registration] = ()) -> None:
        self._declared = list(declared)
        self._pending = [registration for registration in self._declared if not registration.is_service]
        self._logged_errors: dict[Registration, str] = {}  # the last error of each, so that repeats are not logged
        self._is_hosting = False  # `host_services` has been called
        self._driver: NodeDriver | None = None
        self._retrying: tuple[threading.Thread, threading.Event] | None = None  # the event stops the thread
        self._lock = threading.RLock()  # protects the attributes above, and is never held during I/O
        self._attempt_lock = threading.RLock()  # held during an attempt, so that two threads cannot both register

    def successor(self) -> Registrar:
        """
        Return the registrar for a forked child or a restart.

        It has the same declarations, and hosts no services yet.
        """
        return Registrar(self._declared)

    def attach(self, driver: NodeDriver) -> None:
        """Carry out pending registrations in the background as soon as this driver has a session."""
        with self._lock:
            self._driver = driver
            if self._pending:
                self._start_retrying(driver)

    def detach(self) -> None:
        """Stop retrying the pending registrations. This is called when the driver stops."""
        self._driver = None
        if self._retrying is not None:
            thread, stopping = self._retrying
            stopping.set()
            join(thread, RETRY_SECONDS)

    def declare(self, registration: Registration) -> None:
        """
        Record a declaration, and register it now if there is a session, or later in the background if there is none.

        A service that is declared before `host_services` is only recorded.

        Raises:
            UsageError: A service of this name has already been declared.
            Exception: Whatever the immediate attempt raised. The registration is then not recorded.
        """
        if registration.is_service:
            with self._lock:
                if any(other.is_service and other.subject == registration.subject for other in self._declared):
                    raise UsageError(f"{registration.subject} is already declared here; choose another name")
                if not self._is_hosting:
                    self._declared.append(registration)
                    return
        driver = self._driver
        if driver is None or not driver.view.session_id:
            self._defer([registration])
        else:
            try:
                registration.register()
            except StorageFailed:  # another process owns the journal, so keep trying until that process exits
                self._defer([registration])
        self._declared.append(registration)

    def withdraw(self, is_replaced: Callable[[object], bool]) -> list[object]:
        """Forget the declarations whose subjects match `is_replaced`, and return those subjects."""
        with self._attempt_lock, self._lock:
            replaced = [declared for declared in self._declared if is_replaced(declared.subject)]
            self._declared = [declared for declared in self._declared if declared not in replaced]
            self._pending = [pending for pending in self._pending if pending not in replaced]
        return [declared.subject for declared in replaced]

    def host_services(self, *, wait: bool) -> None:
        """
        Register the declared services, and all that are declared from now on.

        Args:
            wait: Make the first attempt in this thread, and raise the first error of a service. A journal that another
                process owns does not count as an error. A service that fails remains pending.
        """
        with self._lock:
            if not self._is_hosting:
                self._is_hosting = True
                self._defer([registration for registration in self._declared if registration.is_service])
        if wait:
            for registration, error in self.register_pending().items():
                if registration.is_service and not isinstance(error, StorageFailed):
                    raise error

    def resources(self) -> list[Resource[Any]]:
        return [declared.subject for declared in self._declared if isinstance(declared.subject, Resource)]

    def register_now(self, name: str) -> None:
        """Run any pending registration of a resource called `name`, and raise its error if it fails."""
        for registration in self._pending.copy():
            if isinstance(registration.subject, Resource) and registration.subject.name == name:
                self._attempt(registration)

    def register_pending(self) -> dict[Registration, Exception]:
        """
        Attempt every pending registration, and return the errors of those that failed.

        Repeated errors are logged once.
        """
        errors = {}
        for registration in self._pending.copy():
            try:
                self._attempt(registration)
            except Exception as error:
                errors[registration] = error
                if self._logged_errors.get(registration) != str(error):
                    self._logged_errors[registration] = str(error)
                    extra = {"event": "node.not-registered"}
                    log.warning("%s is not registered yet: %s", registration.subject, error, extra=extra)
        return errors

    def _attempt(self, registration: Registration) -> None:
        with self._attempt_lock:
            if registration in self._pending:  # another thread may have been faster
                registration.register()
                self._pending.remove(registration)

    def _defer(self, registrations: list[Registration]) -> None:
        """Make the registrations pending, so that a background thread attempts them once there is a session."""
        with self._lock:
            self._pending += registrations
            # The retry thread exits once nothing is pending. If older registrations are still pending after the line
            # above, it has not exited, and will attempt the new ones too.
            older_count = len(self._pending) - len(registrations)
            needs_thread = bool(registrations) and older_count <= 0
            driver = self._driver
            if needs_thread and driver is not None:
                self._start_retrying(driver)

    def _start_retrying(self, driver: NodeDriver) -> None:
        stopping = threading.Event()
        thread = DaemonThread(self._retry, driver, stopping, name="coordlib-registrations")
        self._retrying = thread, stopping
        thread.start()

    def _retry(self, driver: NodeDriver, stopping: threading.Event) -> None:
        """Attempt the pending registrations until none is left, or `driver` has failed or has been detached."""
        attempts = 0
        while self._pending:
            stopping.wait(backoff(attempts, RETRY_SECONDS, RETRY_SECONDS_MAX))
            if stopping.is_set() or driver is not self._driver or driver.start_error:
                return
            # A client with a read-only key never gets a session. Make the attempt anyway, so that the log says why the
            # registration cannot succeed.
            has_read_only_key = bool(driver.read_only_claims)
            if driver.view.session_id or has_read_only_key:
                self.register_pending()
                attempts += 1
