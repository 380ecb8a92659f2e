"""Bugs that let a task or a mail escape the outcome of its transaction, or let the sender wait for it in vain."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, integration_test

_QUEUES = "effects/test_queues.py"
_BACKGROUND_TASKS = "web/test_background_tasks.py"

MUTANTS = (
    Mutant(
        "celery-task-is-published-before-the-commit",
        "Celery's message is published at once instead of being deferred",
        integration_test(_QUEUES, "test_delayed_tasks_keep_their_delay"),
        [
            Edit(
                "coordlib.integrations.deferral.celery:_wrap_publish",
                "not is_deferring()",
                "not is_deferring() or _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "rq-job-is-lost-after-the-commit",
        "a held RQ job is never sent to Redis",
        integration_test(_QUEUES, "test_an_rq_job_can_be_read_and_changed_before_the_commit"),
        [Edit("coordlib.integrations.deferral.rq:_HeldJob.publish", "self._send(self._saved)", "_mutant_hit()")],
    ),
    Mutant(
        "waiting-for-a-huey-result-is-not-refused",
        "a transaction can block on the result of a huey task that it is holding back",
        integration_test(_QUEUES, "test_waiting_for_a_result_is_refused_and_an_abort_leaves_nothing_in_the_broker"),
        [Edit("coordlib.integrations.deferral.huey:_wrap_get", "if blocking:", "if blocking and not _mutant_hit():")],
    ),
    Mutant(
        "waiting-for-a-dramatiq-pipeline-is-not-refused",
        "only the first message of a Dramatiq pipeline counts as deferred, so a transaction can block on the last",
        integration_test(_QUEUES, "test_waiting_for_a_result_is_refused_and_an_abort_leaves_nothing_in_the_broker"),
        [
            Edit(
                "coordlib.integrations.deferral.dramatiq:_wrap_enqueue",
                "_following_ids(message.options)",
                "_mutant_hit(())",
            )
        ],
    ),
    Mutant(
        "mail-is-sent-despite-an-abort",
        "Django's SMTP backend is taken for one that saves mail in the database, so its mail is not deferred",
        integration_test(
            "effects/test_mail.py", "test_an_abort_drops_mail_except_for_error_reports_and_independent_mail"
        ),
        [
            Edit(
                "coordlib.integrations.deferral.django_mail:_saves_to_database",
                " in DATABASE_BACKENDS",
                " and _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "background-task-runs-after-an-abort",
        "a background task of Starlette waits for the outcome, but then runs even if the transaction has aborted",
        integration_test(_BACKGROUND_TASKS, "test_a_retry_or_a_savepoint_drops_the_tasks_that_it_has_added"),
        [
            Edit(
                "coordlib.integrations.deferral.starlette:_run_if_committed",
                "await asyncio.wrap_future(outcome.is_committed)",
                "await asyncio.wrap_future(outcome.is_committed) or _mutant_hit()",
            )
        ],
    ),
    Mutant(
        "late-message-is-published-after-an-abort",
        "a message from a task that outlives its transaction is published whatever the outcome was",
        "tests/contract/transactions/test_deferral.py::"
        "test_a_task_that_outlives_its_transaction_can_only_send_after_a_commit",
        [
            Edit(
                "coordlib.api.on_commit.hook_registrar:HookRegistrar.defer",
                "scope.work.has_committed",
                "scope.work.has_committed or _mutant_hit()",
            )
        ],
    ),
)
