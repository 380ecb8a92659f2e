"""The same task in each of the four queues, which share one Redis server."""

from __future__ import annotations

import threading
from typing import Any

import dramatiq
import rq
from celery import Celery
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends.redis import RedisBackend
from huey import RedisHuey
from redis import Redis

import coordlib


def echo(value: object) -> object:
    return value


def retry_in_transaction(task: Any) -> object:
    with coordlib.local() as cluster, cluster.transaction():
        if not task.request.retries:
            task.retry(countdown=0)
        return task.request.retries


class Queues:
    def __init__(self, socket: str) -> None:
        self.socket = socket
        self.redis: Any = Redis(unix_socket_path=socket)
        url = f"redis+socket://{socket}"
        self.celery = Celery(broker=url, backend=url, set_as_current=False)
        self.celery.conf.result_backend_thread_safe = True  # so that there is only one backend to close
        self.celery_echo = self.celery.task(name="echo", shared=False)(echo)
        self.celery_retry = self.celery.task(name="retry", bind=True, shared=False)(retry_in_transaction)
        self.rq: Any = rq.Queue(connection=self.redis)
        self.dramatiq: Any = RedisBroker(client=self.redis, middleware=[dramatiq.middleware.Pipelines()])
        self.results = RedisBackend(client=self.redis)
        self.dramatiq.add_middleware(Results(backend=self.results, store_results=True))
        self.dramatiq_echo: Any = dramatiq.actor(broker=self.dramatiq)(echo)
        self.huey = RedisHuey(connection_pool=self.redis.connection_pool)
        self.huey_echo = self.huey.task()(echo)

    def close(self) -> None:
        backend = self.celery.backend
        backend.result_consumer.stop()
        backend.result_consumer._pubsub = None  # otherwise each result reconnects when it is collected
        backend.client.connection_pool.disconnect()
        self.celery.producer_pool.connections.force_close_all()
        self.redis.close()

    def run_workers(self) -> None:
        coordlib.defer_until_commit("celery", "rq", "dramatiq", "huey")
        self.celery.set_default()
        worker = self.celery.WorkController(pool_cls="solo", without_mingle=True, without_gossip=True)
        threading.Thread(target=worker.start).start()
        dramatiq.Worker(self.dramatiq, worker_threads=1).start()
        self.huey.create_consumer().start()
        rq.SimpleWorker([self.rq], connection=self.redis).work()
