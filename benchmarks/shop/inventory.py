"""The shop's inventory service, with additional views for the benchmark."""

from __future__ import annotations

import json
from importlib import import_module
from typing import Any

from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import JsonResponse
from django.urls import path

application = get_wsgi_application()
views = import_module("shop.inventory.views")  # under the module name that Django uses


def reserve(request: Any) -> Any:
    """Leave out the shop's event, for which the alternatives have no equivalent."""
    return JsonResponse({}, status=201 if views.take_stock(**json.loads(request.body)) else 409)


def prepare(request: Any) -> Any:
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
        response = reserve(request)
        cursor.execute("PREPARE TRANSACTION %s", [str(json.loads(request.body)["order"])])
    return response


def commit(request: Any, name: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute("COMMIT PREPARED %s", [name])
    return JsonResponse({})


views.urlpatterns[:] = [
    path("reservations", reserve),
    path("prepare", prepare),
    path("commit/<name>", commit),
    path("plain", transaction.atomic(reserve)),
]
