"""Our decorators either protect a task when its worker runs it, or refuse to decorate it."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any
from unittest.mock import MagicMock
from xmlrpc.client import ServerProxy

import celery
import dramatiq
import huey
import pytest
from dramatiq.brokers.stub import StubBroker
from opentelemetry.trace import NoOpTracer
from redis import Redis
from rq.decorators import job
from rq.job import Job

import coordlib


def report() -> str:
    return "done"


def celery_task(*, lazy: bool) -> Any:
    # Without autofinalize, resolving a lazy task raises RuntimeError.
    app = celery.Celery(set_as_current=False, autofinalize=not lazy)
    return app.task(shared=False, lazy=lazy)(report)


TASKS: dict[str, Callable[[], Any]] = {
    "celery": lambda: celery_task(lazy=False),
    "celery, not finalised": lambda: celery_task(lazy=True),
    "shared_task": lambda: celery.shared_task(report),
    "dramatiq": lambda: dramatiq.actor(broker=StubBroker())(report),
    "huey": lambda: huey.MemoryHuey().task()(report),
    "huey, periodic": lambda: huey.MemoryHuey().periodic_task(huey.crontab())(report),
}

WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "lru_cache": functools.lru_cache,
    "partial": functools.partial,
    "tracing": NoOpTracer().start_as_current_span("report"),
}


@pytest.mark.parametrize("kind", [coordlib.Cluster, coordlib.AsyncCluster])
@pytest.mark.parametrize("task", TASKS)
def test_a_decorator_above_a_task_is_refused(kind: Any, task: str) -> None:
    cluster = kind.local()
    for decorate in (cluster.locked("a"), cluster.leader_only("a"), cluster.transactional):
        with pytest.raises(coordlib.UsageError, match="below the task's decorator"):
            decorate(TASKS[task]())


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_an_ordinary_wrapper_is_accepted_unless_it_hides_a_task(wrapper: str) -> None:
    wrap = WRAPPERS[wrapper]
    with coordlib.local() as cluster:
        assert cluster.locked("a")(wrap(report))() == "done"
        with pytest.raises(coordlib.UsageError, match="below the task's decorator"):
            cluster.locked("a")(wrap(celery_task(lazy=False)))


def test_methods_of_a_task_and_objects_with_every_attribute_are_not_mistaken_for_tasks() -> None:
    task = celery_task(lazy=False)
    for function in (task.run, task.delay, MagicMock(), ServerProxy("http://shop").report):
        coordlib.local().locked("a")(functools.partial(function))


def test_a_decorator_above_an_rq_job_protects_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with coordlib.local() as cluster:
        connection = Redis()  # it is never opened

        @job("default", connection=connection)  # type: ignore[untyped-decorator]
        @functools.wraps(report)
        def is_locked() -> bool:
            return cluster.lock("a").locked()

        monkeypatch.setitem(globals(), "report", cluster.locked("a")(is_locked))
        assert Job.create(is_locked, connection=connection).func() is True
