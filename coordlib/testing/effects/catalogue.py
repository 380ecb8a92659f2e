"""
The declarations of the patches that only the check for side effects installs.

A `Patch` (see `coordlib.patches`) names a function of another library and the reason for replacing it. The replacements
are in `handovers` and `sources`. A `Library` has a name and the versions with which its patches have been tested.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from coordlib.patches import PYTHON, Library, Patch, When

AIOHTTP: Final = Library("aiohttp", "3.13 to 3.14")
AIOSMTPLIB: Final = Library("aiosmtplib", "5.1")
ANYIO: Final = Library("AnyIO", "4.16 to 4.17")
ASGIREF: Final = Library("asgiref", "3.14")
HTTPX: Final = Library("httpx", "0.29")
HTTPX2: Final = Library("httpx2", "2.18 to 2.19")
HUEY: Final = Library("huey", "2.5 to 3.6")
KOMBU: Final = Library("Kombu", "5.7")
PIKA: Final = Library("pika", "1.5")
REDIS: Final = Library("redis", "8.2")
UVLOOP: Final = Library("uvloop", "0.24")

# Each of these shorthands takes a library, a module and the name of a function, and returns a `Patch`. No patch is
# essential: if it does not fit the installed version of its library, that is logged instead of raised.
_check: Final = partial(Patch, when=When.CHECK, is_essential=False)
_check_thread: Final = partial(_check, reason="Follows a request into another thread.")
_check_task: Final = partial(_check, reason="Remembers which line created a task.")
_check_http: Final = partial(_check, reason="Reports requests that do not take part in the transaction.")
_check_write: Final = partial(_check, reason="Reports writes and locks.")
_check_message: Final = partial(_check, reason="Reports messages that are not deferred.")
_check_process: Final = partial(_check, reason="Reports subprocesses.")

THREAD_START: Final = _check_thread(PYTHON, "threading", "Thread.start")
THREAD_RUN: Final = _check_thread(PYTHON, "threading", "Thread.run")
QUEUE: Final = _check(PYTHON, "queue", "Queue.get", reason="Stops following a worker that outlives its request.")
EXECUTOR: Final = _check_thread(PYTHON, "concurrent.futures", "ThreadPoolExecutor.submit")
ASGIREF_SUBMIT: Final = _check_thread(ASGIREF, "asgiref.current_thread_executor", "CurrentThreadExecutor.submit")
ANYIO_RUN_SYNC: Final = _check_thread(ANYIO, "anyio.to_thread", "run_sync")
TASK: Final = _check_task(PYTHON, "asyncio", "BaseEventLoop.create_task")
UVLOOP_TASK: Final = _check_task(UVLOOP, "uvloop", "Loop.create_task")
UVLOOP_EXEC: Final = _check_process(UVLOOP, "uvloop", "Loop.subprocess_exec")
UVLOOP_SHELL: Final = _check_process(UVLOOP, "uvloop", "Loop.subprocess_shell")
HTTPX_SEND: Final = _check_http(HTTPX, "httpx", "HTTPTransport.handle_request")
HTTPX_ASYNC: Final = _check_http(HTTPX, "httpx", "AsyncHTTPTransport.handle_async_request")
HTTPX2_SEND: Final = replace(HTTPX_SEND, library=HTTPX2, module="httpx2")
HTTPX2_ASYNC: Final = replace(HTTPX_ASYNC, library=HTTPX2, module="httpx2")
AIOHTTP_SEND: Final = _check_http(AIOHTTP, "aiohttp", "ClientRequest.send")
REDIS_SEND: Final = _check_write(REDIS, "redis.connection", "AbstractConnection.send_command")
REDIS_PIPELINE: Final = _check_write(REDIS, "redis.connection", "AbstractConnection.pack_commands")
REDIS_ASYNC: Final = _check_write(REDIS, "redis.asyncio.connection", "AbstractConnection.pack_command")
AIOSMTPLIB_SEND: Final = _check_message(AIOSMTPLIB, "aiosmtplib", "SMTP.sendmail")
KOMBU_SEND: Final = _check_message(KOMBU, "kombu.messaging", "Producer._publish")
PIKA_SEND: Final = _check_message(PIKA, "pika.channel", "Channel.basic_publish")
HUEY_SEND: Final = _check_message(HUEY, "huey.storage", "SqliteStorage.enqueue")
