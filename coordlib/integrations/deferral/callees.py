"""
Deferring a callee's tasks and mail without being asked to.

A callee's commit is only provisional, so "commit, then send" would send a message for work that may yet be rolled back.
When a process serves a call, it therefore installs the adapter of each library that it has imported.

The application may never use such a library. So if an adapter does not fit the installed version, transactions do not
fail, as they do after `coordlib.defer_until_commit`. Only a callee's attempt to send a message is refused.
"""

from __future__ import annotations

import logging
from functools import partial
from importlib import import_module
from pkgutil import resolve_name
from typing import Any, Final

from coordlib.api.context.lookup import request_scope
from coordlib.integrations.deferral.queues import scope_deferring, should_defer
from coordlib.patches import Function, Library, Patch, PatchSet, When
from coordlib.system import fork

__all__ = ["defer_in_callees", "note_first_call"]

log = logging.getLogger("coordlib")

# For each library, a module and its public methods that send messages. The adapters patch all of these too.
_SENDERS: Final = {
    "celery": ("celery", ["Celery.send_task"]),
    "rq": ("rq.queue", ["Queue.enqueue_job", "Queue.enqueue_many", "Queue.schedule_job"]),
    "dramatiq": ("dramatiq", ["Broker.enqueue"]),
    "huey": ("huey.api", ["Huey.enqueue", "Huey.add_schedule"]),
    "django-mail": ("django.core.mail.backends.base", ["BaseEmailBackend.send_messages"]),
}

_has_served_call = False


def note_first_call() -> None:
    global _has_served_call
    _has_served_call = True


def defer_in_callees(library: str, adapter: str) -> None:
    """Install the `adapter` of `library`. If that does not fit, refuse the messages that a callee sends through it."""
    is_before_view = request_scope() is not None  # Django has just imported its views
    if _has_served_call and not is_before_view and library != "django-mail":  # Django's own set-up imports its mail
        log.warning(
            "%s was imported after this process had begun to join transactions. If a call imported it, the tasks of "
            "that call did not wait for the commit. Import it at start-up",
            library,
            extra={"event": "transaction.undeferred-queue"},
        )
    try:
        with fork.importing:
            deferral: PatchSet = import_module(f"coordlib.integrations.{adapter}").DEFERRAL
            for patch in deferral.patches:
                if patch.is_essential:
                    resolve_name(f"{patch.module}:{patch.target}")
    except (ImportError, AttributeError) as error:
        _refuse_messages(library, str(error))
    else:
        deferral.install()


def _refuse_messages(library: str, problem: str) -> None:
    why = (
        f"a callee's messages have to wait for the commit, but coordlib cannot defer those of the installed {library}: "
        f"{problem}. Upgrade coordlib, use a tested version, or send the message from cluster.on_commit()"
    )
    module, targets = _SENDERS[library]
    for target in targets:
        patch = Patch(Library(library, "see the reference"), module, target, When.DEFERRAL, why, is_essential=False)
        patch.install_in_subclasses(partial(_wrap_send, library, why))


def _wrap_send(library: str, why: str, send: Function) -> Function:
    def refuse_or_send(queue: object, /, *arguments: Any, **options: Any) -> Any:
        scope = scope_deferring(library)
        if scope is not None and should_defer(library, queue):
            raise scope.refuse("configuration", why)
        return send(queue, *arguments, **options)

    return refuse_or_send
