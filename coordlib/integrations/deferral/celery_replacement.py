"""
Refusing Celery's `Task.replace` in a transaction, whether or not tasks are held back until the commit.

`replace` sends the task that takes over, and then raises `Ignore` to end the current one. That exception would roll the
transaction back. The worker would report no failure, and the new task would run without the transaction's writes.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.api.context.lookup import innermost_scope
from coordlib.patches import Function, Library, PatchSet, When

__all__ = ["CELERY", "REPLACEMENT"]

CELERY: Final = Library("Celery", "5.4 to 5.7")
REPLACEMENT: Final = PatchSet(CELERY, When.TRANSACTION)


@REPLACEMENT.wrapper(
    "celery.app.task",
    "Task.replace",
    reason="Refuses the call, because the exception that follows would roll the transaction back unnoticed.",
)
def _wrap_replace(replace: Function) -> Function:
    def check_and_replace(task: Any, /, *arguments: Any, **options: Any) -> Any:
        scope = innermost_scope()
        # An eager task runs its replacement itself, and returns the result.
        if scope is not None and scope.is_open and not task.request.is_eager:
            raise scope.refuse(
                "needs-commit",
                f"the task {task.name} cannot be replaced in a transaction, because replace() raises an exception that "
                "would roll the transaction back while the replacement runs. Call replace() after the transaction's "
                "block has ended, or after the transactional function has returned",
            )
        return replace(task, *arguments, **options)

    return check_and_replace
