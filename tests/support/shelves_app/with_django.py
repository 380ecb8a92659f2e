"""The handler of `with_sqlalchemy.py` as a Django project, with a synchronous and an asynchronous view."""

from __future__ import annotations

import os

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import models, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict

import coordlib

cluster = coordlib.Cluster.from_env()
cluster.start()

address = conninfo_to_dict(os.environ["CONNINFO"])
database = address.pop("dbname")
pool = {"pool": {"min_size": int(os.environ["POOL_SIZE"])}}
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    LOGGING_CONFIG=None,
    MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware"],
    COORDLIB_HANDLE=f"{__name__}.cluster",
    COORDLIB_PATHS=["/"],
    COORDLIB_DATABASES={"default": {"name": "shelves", "is_durable": False}},
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": database, "OPTIONS": address | pool}},
)
wsgi = get_wsgi_application()
asgi = get_asgi_application()


class Item(models.Model):  # type: ignore[misc]  # Django has no type hints
    name = models.TextField(primary_key=True)

    class Meta:
        app_label = "shelves"
        db_table = "item"


class Shelf(models.Model):  # type: ignore[misc]
    size = models.IntegerField()
    newest = models.TextField()

    class Meta:
        app_label = "shelves"
        db_table = "shelf"


def store(name: str, shelf: int) -> None:
    with transaction.atomic():
        Item.objects.create(name=name)
        Shelf.objects.filter(id=shelf).update(size=models.F("size") + 1, newest=name)


def view(request: HttpRequest, name: str, shelf: int) -> JsonResponse:
    seen = [item.name for item in Item.objects.all()]
    store(name, shelf)
    return JsonResponse(seen, safe=False)


async def async_view(request: HttpRequest, name: str, shelf: int) -> JsonResponse:
    seen = [item.name async for item in Item.objects.all()]
    await sync_to_async(store)(name, shelf)
    return JsonResponse(seen, safe=False)


urlpatterns = [path("def/<name>/<int:shelf>", view), path("async/<name>/<int:shelf>", async_view)]
