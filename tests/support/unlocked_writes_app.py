"""
Two applications for the check for unlocked writes. `main` calls every handler twice and prints the reports.

A handler that must be reported marks the two lines with the comments "read" and "write".
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from logging.handlers import BufferingHandler
from typing import Any

import django
import httpx
from django.conf import settings
from django.contrib.auth.decorators import user_passes_test
from django.db import connection, models, transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client, TestCase
from django.urls import path
from fastapi import FastAPI
from sqlalchemy import column, create_engine, func, make_url, select, table
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, aliased, mapped_column

import coordlib
from coordlib.contrib.web import ASGIMiddleware
from coordlib.databases import AsyncSQLAlchemy, SQLAlchemy, locking_rows
from coordlib.testing import report_effects

url = make_url(sys.argv[1])
is_postgresql = url.get_backend_name() == "postgresql"
if not is_postgresql:
    __import__("pymysql").install_as_MySQLdb()
cluster = coordlib.local()
database = {
    "ENGINE": f"django.db.backends.{'postgresql' if is_postgresql else 'mysql'}",
    "HOST": url.query.get("host") or url.query.get("unix_socket"),
    "NAME": url.database,
    "USER": url.username,
    "ATOMIC_REQUESTS": True,
}
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": database},
    INSTALLED_APPS=["tests.support"],
    MIDDLEWARE=["coordlib.contrib.django.TransactionMiddleware", f"{__name__}.preload"],
    REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None},
    COORDLIB_HANDLE=cluster,
    COORDLIB_DATABASES={"default": {"is_durable": False}},
    COORDLIB_PATHS=["/"],
    COORDLIB_LOCKED_TABLES=["checked_bin"],
)
django.setup()

from rest_framework import generics, serializers  # noqa: E402


class Bin(models.Model):  # type: ignore[misc]
    n = models.IntegerField(default=0)
    code = models.IntegerField(default=0)
    parent = models.ForeignKey("self", models.DO_NOTHING, null=True, db_constraint=False)

    class Meta:
        app_label, db_table = "support", "checked_bin"


class Label(models.Model):  # type: ignore[misc]
    bin = models.ForeignKey(Bin, models.DO_NOTHING, db_constraint=False)

    class Meta:
        app_label, db_table = "support", "checked_label"


bins, labels = Bin.objects, Label.objects
urlpatterns: list[Any] = []


def view(function: Callable[[Any], Any]) -> None:
    def serve(request: Any) -> Any:
        function(request)
        return HttpResponse()

    vars(serve).update(vars(function))  # for `non_atomic_requests`
    urlpatterns.append(path(function.__name__, serve, name=function.__name__))


def preload(get_response: Any) -> Any:
    def serve(request: Any) -> Any:
        request.user = None  # for `user_passes_test`
        if request.path == "/preloaded":
            request.bin = bins.filter(code=1).first()  # read: preloaded
        return get_response(request)

    return serve


@view
def preloaded(request: Any) -> None:
    request.bin.save()  # write: preloaded


@view
def save_each(_: Any) -> None:
    bins.get(pk=1)
    for each in bins.all():  # read: save_each
        each.save()  # write: save_each


@view
def bulk_update(_: Any) -> None:
    found = list(bins.all())  # read: bulk_update
    bins.bulk_update(found, ["n"])  # write: bulk_update


@view
def joined_row(_: Any) -> None:
    label = labels.select_related("bin").select_for_update(of=["self"] * is_postgresql)
    label = (label if is_postgresql else labels.select_related("bin")).get(pk=1)  # read: joined_row
    label.bin.save()  # write: joined_row


@view
def self_join(_: Any) -> None:
    child = bins.select_related("parent").get(pk=2)  # read: self_join
    child.save()
    child.parent.save()  # write: self_join


@view
def get_that_writes(_: Any) -> None:
    found = bins.get(pk=1)  # read: get_that_writes
    with locking_rows():
        found.save()  # write: get_that_writes


@view
def count_and_insert(_: Any) -> None:
    bins.count()  # read: count_and_insert
    bins.create()  # write: count_and_insert


@view
def upsert(_: Any) -> None:
    bins.get(pk=2)
    found = bins.filter(code=1).first()  # read: upsert
    options = {"update_conflicts": True, "update_fields": ["n"], "unique_fields": ["id"] * is_postgresql}
    bins.bulk_create([found], **options)  # write: upsert


@view
def accepted(_: Any) -> None:
    bins.first().save()


def harmless() -> None:
    list(bins.all())


@view
def after_accepted_read(_: Any) -> None:
    harmless()
    found = bins.first()  # read: after_accepted_read
    found.save()  # write: after_accepted_read


@view
def recount(_: Any) -> None:
    bins.filter(pk=1).update(n=labels.values("bin")[:1])


@view
def recount_all(_: Any) -> None:
    bins.update(n=labels.values("bin")[:1])  # read: recount_all, write: recount_all


@view
@transaction.non_atomic_requests  # type: ignore[untyped-decorator]
def autocommit_recount(_: Any) -> None:
    bins.filter(pk=1).update(n=labels.values("bin")[:1])  # read: autocommit_recount, write: autocommit_recount


@view
@transaction.non_atomic_requests  # type: ignore[untyped-decorator]
def own_transaction(_: Any) -> None:
    with cluster.transaction():
        bins.get(pk=1).save()


@view
def validated(_: Any) -> None:
    bins.filter(code=7).exists()
    found = bins.get(pk=1)
    bins.count()
    list(bins.filter(parent=found))
    found.save()


@view
def keys_first(_: Any) -> None:
    for key in bins.values_list("pk", flat=True):
        bins.get(pk=key).save()


@view
def own_lock(_: Any) -> None:
    bins.select_for_update().filter(code=1).first().save()


@view
def parent_lock(_: Any) -> None:
    labels.select_for_update().get(pk=1)
    bins.aggregate(models.Sum("n"))
    bins.create()


@view
def relative(_: Any) -> None:
    list(bins.all())
    bins.update(n=models.F("n") + 1)
    bins.filter(pk=1, n=-1).update(n=0)


@view
def read_afterwards(_: Any) -> None:
    bins.create().save()
    bins.filter(pk=1).update(n=3)
    list(bins.all())


@transaction.non_atomic_requests  # type: ignore[untyped-decorator]
async def async_view(_: Any) -> Any:
    found = await bins.afirst()  # read: async_view
    await found.asave()  # write: async_view
    return HttpResponse()


@user_passes_test(lambda user: True)  # type: ignore[untyped-decorator]
def decorated(_: Any) -> Any:
    found = bins.first()  # read: decorated
    found.save()  # write: decorated
    return HttpResponse()


class BinSerializer(serializers.ModelSerializer):  # type: ignore[misc]
    class Meta:
        model, fields = Bin, ("n",)


class ByCode(generics.UpdateAPIView):  # type: ignore[misc]  # read: generic, write: generic
    queryset, serializer_class, lookup_field = bins.all(), BinSerializer, "code"
    post = generics.UpdateAPIView.patch


urlpatterns += [path("async_view", async_view, name="async_view"), path("decorated", decorated, name="decorated")]
urlpatterns += [path("generic", ByCode.as_view(), {"code": 1}, name="generic")]


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "checked_bin"
    id: Mapped[int] = mapped_column(primary_key=True)
    n: Mapped[int] = mapped_column(default=0)
    code: Mapped[int] = mapped_column(default=0)


api = FastAPI()
engine = create_engine(url, isolation_level="READ COMMITTED")


@api.post("/identity_map")
def identity_map() -> None:
    with Session(engine) as session:
        rows = session.scalars(select(Row)).all()  # read: identity_map
        session.scalars(select(Row).where(Row.id == rows[0].id)).one().n += 1
        session.commit()  # write: identity_map


@api.post("/unexpired")
def unexpired() -> None:
    with Session(engine, expire_on_commit=False) as session:
        row = session.get_one(Row, 1)  # read: unexpired
        session.commit()
        session.get(Row, 2)
        row.n += 1
        session.commit()  # write: unexpired


@api.post("/unexpired_and_queried")
def unexpired_and_queried() -> None:
    with Session(engine, expire_on_commit=False) as session:
        row = session.get_one(Row, 1)  # read: unexpired_and_queried
        session.commit()
        session.scalars(select(Row).filter_by(id=row.id)).one().n += 1
        session.commit()  # write: unexpired_and_queried


@api.post("/locked_subquery")
def locked_subquery() -> None:
    other: Any = select(column("id")).select_from(table("checked_label")).with_for_update()
    with Session(engine) as session:
        for row in session.scalars(select(Row).where(Row.id.in_(other) | (Row.id > 0))):  # read: locked_subquery
            row.n += 1
        session.commit()  # write: locked_subquery


@api.post("/two_sessions")
def two_sessions() -> None:
    with Session(engine) as session:
        row = session.get_one(Row, 1)  # read: two_sessions
    with Session(engine) as session:
        session.add(row)
        row.n += 1
        session.commit()  # write: two_sessions


@api.post("/merged")
def merged() -> None:
    with Session(engine) as session:
        row = session.get_one(Row, 1)  # read: merged
    row.n += 1
    with Session(engine) as session:
        session.merge(row)
        session.commit()  # write: merged


@api.post("/sibling")
def sibling() -> None:
    other = aliased(Row)
    with Session(engine) as session:
        query = select(Row).join(other, other.code != Row.code).where(other.id == 1).limit(1)
        session.scalars(query).one().n += 1  # read: sibling
        session.commit()  # write: sibling


@api.post("/expired")
def expired() -> None:
    with Session(engine) as session:
        row = session.get_one(Row, 1)
        session.commit()
        row.n += 1
        session.commit()


@api.post("/cluster_lock")
def cluster_lock() -> None:
    with cluster.lock("bins"), Session(engine) as session:
        session.scalar(select(func.count()).select_from(Row))
        session.add(Row())
        session.commit()


@api.post("/for_update")
def for_update() -> None:
    with Session(engine) as session:
        for row in session.scalars(select(Row).with_for_update()):
            row.n += 1
        session.commit()


if is_postgresql:
    async_engine = create_async_engine(url.set(drivername="postgresql+asyncpg"))

    @api.post("/async_session")
    async def async_session() -> None:
        async with AsyncSession(async_engine) as session:
            for row in await session.scalars(select(Row)):  # read: async_session
                row.n += 1
            await session.commit()  # write: async_session
        await async_engine.dispose()

    @api.post("/async_block")
    async def async_block() -> None:
        async with async_sessionmaker(async_engine).begin() as session:  # write: async_block
            for row in await session.scalars(select(Row)):  # read: async_block
                row.n += 1
        await async_engine.dispose()


records = BufferingHandler(1000)
results: dict[str, dict[str, list[str]]] = {}


@contextmanager
def checking(mode: str, name: str) -> Iterator[None]:
    with report_effects(accepted=["unlocked_writes_app.py:accepted", "unlocked_writes_app.py:harmless"]):
        yield
    found = [each for each in records.buffer if each.exc_info or "without a lock" in each.getMessage()]
    results.setdefault(mode, {})[name] = [records.format(each) for each in found]
    records.flush()


def call_views(mode: str, send: Callable[[str, str], Any]) -> None:
    for name in (each.name for each in urlpatterns):
        with checking(mode, name):
            for _ in range(2):
                assert send("GET" if name.startswith("get_") else "POST", f"/{name}").status_code == 200


def call_api(name: str, headers: dict[str, str]) -> httpx.Response:
    async def send() -> httpx.Response:
        transport = httpx.ASGITransport(ASGIMiddleware(api, cluster, paths=["/"]))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            return (await client.post(f"/{name}", headers=headers)).raise_for_status()

    return Context().run(asyncio.run, send())


class InTestCase(TestCase):  # type: ignore[misc]
    def runTest(self) -> None:
        call_views("test case", self.client.generic)


def main() -> None:
    logging.getLogger("coordlib").addHandler(records)
    with connection.schema_editor() as editor:
        editor.create_model(Bin)
        editor.create_model(Label)
    labels.create(bin=bins.create(parent=bins.create(code=1)))
    call_views("wsgi", Client().generic)
    call_views("asgi", lambda *request: asyncio.run(AsyncClient().generic(*request)))
    InTestCase.setUpClass()
    InTestCase().debug()
    InTestCase.tearDownClass()
    cluster.resource(SQLAlchemy("sync", engine, locked_tables=[Row], is_durable=False))
    if is_postgresql:
        cluster.resource(AsyncSQLAlchemy("async", async_engine, locked_tables=[Row], is_durable=False))
    for name in (each.__name__ for route in api.routes[4:] for each in [vars(route)["endpoint"]]):
        with checking("fastapi", name):
            call_api(name, {})
    for name in ("identity_map", "unexpired", "two_sessions"):
        with checking("joined", name), cluster.transaction(), cluster.export_transaction("POST") as call:
            call.receive(call_api(name, {"Coordlib-Transaction": call.header}).headers["Coordlib-Vote"])
    cluster.close()
    json.dump(results, sys.stdout)
