"""The notes application for Django. Importing this module configures Django."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import ModuleType
from typing import Any

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import IntegrityError, connection, connections, models, transaction
from django.http import JsonResponse
from django.test import override_settings
from django.urls import path
from django.utils.deprecation import MiddlewareMixin

import coordlib
from coordlib.databases.django.resource import Django
from tests.support.notes_app.base import POOL_SIZE, STATE, Handled, Service, ThreadedWSGI, asgi_server

if not settings.configured:
    settings.configure(LOGGING_CONFIG=None, TIME_ZONE="UTC")
django.setup()

VARIANTS: dict[str, dict[str, Any]] = {
    "plain": {},
    "atomic_requests": {"ATOMIC_REQUESTS": True},
    "persistent": {"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True},
    "pool": {"OPTIONS": {"pool": {"min_size": POOL_SIZE, "max_size": POOL_SIZE}}, "CONN_HEALTH_CHECKS": True},
    "router": {"CONN_MAX_AGE": None},
    "asgi": {"ATOMIC_REQUESTS": True},
    "async_view": {},
}


class Note(models.Model):  # type: ignore[misc]
    name = models.TextField(primary_key=True)
    number = models.IntegerField(null=True)

    class Meta:
        app_label, db_table = "notes", "note"


class Audit(models.Model):  # type: ignore[misc]
    name = models.TextField(primary_key=True)

    class Meta:
        app_label, db_table = "notes", "audit"


class Router:
    def db_for_write(self, model: type, **hints: object) -> str:
        return "audit" if model is Audit else "default"


class Tenants(MiddlewareMixin):  # type: ignore[misc]
    """Middleware that selects the tenant as django-tenants does, and handles exceptions before coordlib sees them."""

    def process_request(self, request: Any) -> None:
        tenant = request.path.split("/")[1]
        for alias in connections:
            with connections[alias].cursor() as cursor:
                cursor.execute(f"SET search_path = {tenant}; SET ROLE {tenant}")

    def process_exception(self, request: Any, error: Exception) -> JsonResponse:
        settings.NOTES.errors.append(type(error).__name__)
        return JsonResponse({}, status=200 if isinstance(error, Handled) else 500)


def read_state() -> Any:
    with connection.cursor() as cursor:
        cursor.execute(STATE)
        return cursor.fetchone()


def write(service: Service, action: str, name: str) -> JsonResponse:
    transaction.on_commit(lambda: service.hooks.append(f"{name} for {read_state()[1]}"))
    Note.objects.create(name=name, number=1 if action == "deferred" else None)
    Audit.objects.create(name=name)
    if action == "deferred":
        Note.objects.create(name="twin", number=1)
    if action == "savepoint":
        with suppress(IntegrityError), transaction.atomic():
            transaction.on_commit(lambda: service.hooks.append("undone"))
            Note.objects.create(name="undone")
            Note.objects.create(name=name)
    return JsonResponse(service.answer(read_state(), action))


def write_atomically(service: Service, action: str, name: str) -> JsonResponse:
    with ExitStack() as stack:
        for alias in sorted(connections):
            if not connections[alias].settings_dict["ATOMIC_REQUESTS"]:
                stack.enter_context(transaction.atomic(alias))
        return write(service, action, name)


def view(service: Service, request: Any, tenant: str, action: str, name: str) -> JsonResponse:
    Note.objects.exists()  # imitate an earlier query, such as an authentication check
    if service.mode != "caller":
        return (write_atomically if service.mode == "own" else write)(service, action, name)
    with service.cluster.transaction():
        service.cluster.map("notes")[name] = True  # a second participant forces a two-phase commit
        return write(service, action, name)


async def async_view(service: Service, request: Any, tenant: str, action: str, name: str) -> JsonResponse:
    await Note.objects.aexists()
    if service.mode != "caller":
        return await sync_to_async(write_atomically if service.mode == "own" else write)(service, action, name)
    async with service.cluster.transaction():
        service.cluster.map("notes")[name] = True
        return await sync_to_async(write)(service, action, name)


def look(service: Service, request: Any, tenant: str, name: str) -> JsonResponse:
    assert connection.get_autocommit() and not connection.in_atomic_block
    return JsonResponse(service.answer(read_state(), "look"))


@contextmanager
def _databases(databases: dict[str, Any]) -> Iterator[None]:
    before = dict(connections.settings)
    connections.settings.clear()
    connections.settings.update(connections.configure_settings(databases))
    try:
        yield
    finally:
        if "pool" in connections.settings["default"]["OPTIONS"]:
            connections.create_connection("default").close_pool()
        for alias in connections:
            with suppress(AttributeError):
                del connections[alias]
        connections.settings.clear()
        connections.settings.update(before)


async def start(service: Service, variant: str) -> None:
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "notes_web",
        "HOST": service.host,
    }
    aliases = ["default", "audit"] if variant == "router" else ["default"]
    stack, service.cluster = service.stack, coordlib.local()
    stack.enter_context(_databases(dict.fromkeys(aliases, database | VARIANTS[variant])))
    middleware = [f"{__name__}.Tenants"]
    if service.mode != "own":
        middleware.insert(0, "coordlib.contrib.django.TransactionMiddleware")
        for alias in aliases:
            stack.callback(service.cluster.resource(Django(alias=alias, is_durable=False)).close)
    stack.enter_context(service.cluster)
    urls = ModuleType("urls")
    chosen: Callable[..., Any] = async_view if variant == "async_view" else view
    vars(urls)["urlpatterns"] = [
        path("<tenant>/look/<name>", transaction.non_atomic_requests(partial(look, service))),
        path("<tenant>/<action>/<name>", partial(chosen, service)),
    ]
    stack.enter_context(
        override_settings(
            NOTES=service,
            ROOT_URLCONF=urls,
            MIDDLEWARE=middleware,
            DATABASE_ROUTERS=[Router()] if variant == "router" else [],
            COORDLIB_HANDLE=service.cluster,
            COORDLIB_PATHS=["/"],
            COORDLIB_DATABASES={},
        )
    )
    if variant in ("asgi", "async_view"):
        service.transport = asgi_server(ASGIHandler())
    else:
        service.transport = ThreadedWSGI(WSGIHandler())
        stack.callback(service.transport.stop, connections.close_all)
    if variant == "pool":
        pool = connections.create_connection("default").pool
        pool.open(wait=True)
        service.count_in_use = lambda: POOL_SIZE - pool.get_stats()["pool_available"]
