"""Tests of transactions over HTTP with real PostgreSQL: clients, middleware, and lost or duplicated requests."""

from __future__ import annotations

import asyncio
import contextlib
import io
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import flask
import httpx
import psycopg
import pytest
import requests
from fastapi import BackgroundTasks, FastAPI, HTTPException
from fastapi.responses import Response, StreamingResponse
from starlette.applications import Starlette
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.routing import Mount, Route

import coordlib
from coordlib.api.on_commit.deferral import defer
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.contrib.requests import Adapter
from coordlib.contrib.web import HEADER, VOTE_HEADER, ASGIMiddleware, WSGIMiddleware, expecting, independent_calls
from coordlib.databases.sqlite import SQLite
from tests.support.databases import INSERT, Postgres
from tests.support.programs import until
from tests.support.resources import Store
from tests.support.web_shop import LONG, ORIGIN, Network, Shop, Undo, serving

pytestmark = pytest.mark.usefixtures("long_commit_timeouts")


@pytest.fixture
def shop(cluster: coordlib.Cluster, postgres: Postgres) -> Shop:
    return Shop(cluster, postgres)


# --- votes ------------------------------------------------------------------------------------------------


def test_the_rows_of_caller_and_callee_commit_together_or_not_at_all(shop: Shop) -> None:
    with shop.transaction() as tx, independent_calls():
        tx.enlist(shop.database).execute(INSERT, ["order"])
        assert shop.client().post("/stock/200").text == "done"
        assert (shop.names(), len(shop.postgres.prepared())) == ([], 1)
    with pytest.raises(Undo), shop.transaction():
        shop.client().post("/undone/200")
        raise Undo
    assert shop.names() == ["order", "stock"]


def test_a_request_outside_a_transaction_commits_on_its_own(shop: Shop) -> None:
    assert VOTE_HEADER not in shop.client().post("/alone/200").headers
    assert shop.names() == ["alone"]


def test_a_client_error_aborts_only_if_the_callee_has_written(shop: Shop) -> None:
    with shop.transaction() as tx, independent_calls():
        tx.enlist(shop.database).execute(INSERT, ["order"])
        assert shop.client().get("/nothing/404").status_code == 404
    assert "one_phase" not in shop.cluster.stats()["transactions_here"]["counters"]
    with pytest.raises(coordlib.TransactionAborted, match="status 409"), shop.transaction() as tx:
        tx.enlist(shop.database).execute(INSERT, ["undone"])
        assert shop.client().post("/stock/409").status_code == 409
    assert shop.names() == ["order"]


def test_an_exception_in_a_lookup_aborts_only_if_the_callee_has_written(shop: Shop) -> None:
    shop.also = lambda tx: 1 / 0
    with shop.transaction():
        assert shop.client().get("/nothing/200").status_code == 500
    with pytest.raises(coordlib.TransactionAborted, match="ZeroDivisionError"), shop.transaction():
        shop.client().get("/stock/200")
    assert shop.names() == []


def test_a_conflict_in_the_callee_runs_the_transaction_again(shop: Shop) -> None:
    def conflict_once(tx: Any) -> None:
        shop.also = lambda tx: None
        raise psycopg.errors.SerializationFailure

    shop.also = conflict_once
    shop.cluster.transactional(lambda: shop.client().post("/stock/200").raise_for_status())()
    assert (shop.names(), len(shop.requests)) == (["stock"], 2)


def test_a_response_without_a_vote_is_indeterminate_and_is_never_retried(shop: Shop) -> None:
    client = shop.client(httpx.MockTransport(lambda request: httpx.Response(200)))
    runs = []

    @shop.cluster.transactional
    def order(error: Exception | None) -> None:
        runs.append(error)
        with pytest.raises(coordlib.errors.VoteMissing, match="committed its work independently"):
            client.post("/stock/200")
        if error is not None:
            raise error

    for error in (None, coordlib.TransactionConflict("of a parallel call")):
        with pytest.raises(coordlib.errors.VoteMissing) as caught:
            order(error)
        assert not isinstance(caught.value, coordlib.DefiniteError)
    assert len(runs) == 2


def test_a_wait_for_a_row_of_an_earlier_call_ends_in_a_clear_error(shop: Shop) -> None:
    with pytest.raises(coordlib.TransactionAborted, match="timed out in resource 'shop'"), shop.transaction() as tx:
        shop.client().post("/stock/200")
        tx._scope.work.expires_ms = shop.cluster._node.clock() + 200
        call = shop.cluster.export_transaction("POST")
        response = httpx.Client(transport=httpx.WSGITransport(shop.app)).post(
            f"{ORIGIN}/stock/200", headers={HEADER: call.header}
        )
        call.receive(response.headers[VOTE_HEADER])
    assert shop.names() == []


def test_sqlite_is_refused_before_and_after_an_export(shop: Shop, tmp_path: Any) -> None:
    with contextlib.closing(shop.cluster.resource(SQLite("local", tmp_path / "local.db"))) as local:
        with shop.transaction() as tx:
            tx.enlist(local)
            with pytest.raises(coordlib.errors.ResourceNotTwoPhase):
                shop.client().post("/stock/200")
        assert shop.names() == []
        with shop.transaction() as tx:
            shop.client().post("/stock/200")
            with pytest.raises(coordlib.errors.ResourceNotTwoPhase):
                tx.enlist(local)


# --- lost and duplicated requests -------------------------------------------------------------------------


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_duplicate_execution_is_rolled_back_even_after_the_transaction_has_finished(
    shop: Shop, is_killed: bool
) -> None:
    with shop.transaction() as tx:
        shop.client(Network(shop, "unacknowledged", "acknowledged")).post("/nothing/200")
    agent = shop.cluster._node.component(Coordinator).agent
    shop.cluster._node.run(agent._forget_queue.send_gen(agent.clock() + 60_000))
    if is_killed:
        shop.forget_prepared_branches()
        shop.recover()
    shop.finish_prepared_branches()
    assert (shop.names(), shop.cluster.outcome(tx.gtid)) == (["acknowledged"], "committed")


def test_a_lost_response_aborts_even_if_the_error_is_ignored(shop: Shop) -> None:
    network = Network(shop, "unacknowledged")
    network.should_lose_responses = True
    with pytest.raises(coordlib.TransactionAborted, match="has not answered"), shop.transaction() as tx:
        with pytest.raises(httpx.ReadError):
            shop.client(network).post("/nothing/200")
        tx.enlist(shop.database).execute(INSERT, ["order"])
    assert shop.cluster.outcome(tx.gtid) == "aborted"
    shop.finish_prepared_branches()
    assert shop.names() == []


def test_the_timeout_of_the_transaction_limits_a_request_and_aborts(shop: Shop) -> None:
    def time_out(request: httpx.Request) -> httpx.Response:
        assert 0 < request.extensions["timeout"]["read"] < 2 * LONG
        tx._scope.work.expires_ms = 0
        raise httpx.ReadTimeout("late")

    with pytest.raises(coordlib.TransactionAborted, match="deadline"), shop.transaction() as tx:
        shop.client(httpx.MockTransport(time_out)).post("/stock/200", timeout=None)


def test_a_request_that_arrives_after_the_commit_is_rolled_back(shop: Shop) -> None:
    network = Network(shop, "acknowledged")
    with shop.transaction():
        shop.client(network).post("/nothing/200")
    late = httpx.Request("POST", f"{ORIGIN}/nothing/200", headers={HEADER: network.header})
    assert Network(shop, "late").handle_request(late).status_code == 200
    shop.finish_prepared_branches()
    assert shop.names() == ["acknowledged"]


def test_recovery_commits_the_branch_of_a_callee_that_died_after_its_vote(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The caller must not wait for the dead callee. It lists the callee in `tx.unfinished` and logs the problem."""
    monkeypatch.setattr("coordlib.txn.commit.RETRY_SECONDS", LONG)  # the caller must not wait for a retry
    with shop.transaction() as tx:
        shop.client().post("/stock/200")
        shop.forget_prepared_branches()
    assert tx.unfinished == ("the callee of POST /stock/200",)
    assert "has committed, but the callee of POST /stock/200 did not confirm" in caplog.text
    shop.recover()
    assert shop.names() == ["stock"]


def test_a_callee_that_was_not_told_learns_that_another_process_has_committed_its_branch(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    hook_calls: list[str] = []
    shop.also = lambda tx: (
        tx.on_commit(lambda: hook_calls.append("commit")),
        tx.on_abort(lambda: hook_calls.append("abort")),
    )
    with shop.transaction() as tx:
        shop.client().post("/stock/200")
        (callee,) = tx._scope.work.participants
        monkeypatch.setattr("coordlib.txn.commit._send_commit_gen", lambda tx, context: iter(()))
    for branch in shop.database.prepared():
        shop.database.finish(branch, True)
    agent = shop.cluster._node.component(Coordinator).agent
    agent._forget_queue.branches += [(tx.gtid, bqual) for _, _, bqual in callee.prepared]
    shop.cluster._node.run(agent._forget_queue.send_gen(agent.clock() + 60_000))
    shop.finish_prepared_branches()
    shop.cluster.close()  # waits for the hooks
    assert (shop.names(), hook_calls) == (["stock"], ["commit"])


# --- headers ----------------------------------------------------------------------------------------------


def test_a_header_is_refused_for_another_method_before_the_handler_runs(shop: Shop) -> None:
    network = Network(shop, "acknowledged")
    with shop.transaction():
        shop.client(network).post("/nothing/200")
    stranger = httpx.Client(base_url=ORIGIN, transport=httpx.WSGITransport(shop.app))
    for method, text in [("PUT", network.header), ("POST", "")]:
        assert stranger.request(method, "/nothing/200", headers={HEADER: text}).status_code == 403
    assert len(shop.requests) == 1


@pytest.mark.parametrize(
    "origins",
    [
        [],
        ["inventory:8000"],
        ["http://a/b?c"],
        ["http://a/b/*"],
        ["http://*.a"],
        ["http://a:b"],
        ["http://a "],
        ["http://ü"],
        [None],
    ],
)
def test_a_wrong_list_of_origins_is_refused(origins: Any) -> None:
    with pytest.raises(coordlib.ConfigError):
        Transport(origins)


@pytest.mark.parametrize("library", ["httpx", "requests"])
def test_only_listed_origins_take_part_even_after_a_redirect(shop: Shop, library: str) -> None:
    with serving(shop.app) as listed, serving(shop.app) as other:
        client: Any = requests.Session()
        client.trust_env = False
        client.mount(listed, Adapter([listed]))
        if library == "httpx":
            client = httpx.Client(
                transport=Transport([listed], transport=httpx.HTTPTransport(verify=False)), follow_redirects=True
            )
        with client:
            with pytest.raises(Undo), shop.transaction():
                client.post(f"{listed}/undone/303?{other}/payment/200")
                raise Undo
            with shop.transaction(), independent_calls():
                client.post(f"{listed}/nothing/307?{listed}/a%20b/200")
                client.post(f"{listed}/nothing/200?é")
                client.post(f"{listed}/café/200")
    assert ["HTTP_COORDLIB_TRANSACTION" in environ for environ in shop.requests] == [True, False, *[True] * 4]
    assert shop.names() == ["a b", "café", "payment"]


def test_an_inner_vote_is_included_in_the_outer_vote(shop: Shop) -> None:
    """
    The middleware must not overwrite a participant's vote that is already in the HTTP response.

    Such a vote can come from a second middleware, or from a service behind a gateway.
    """
    client = shop.client(httpx.WSGITransport(WSGIMiddleware(shop.app, shop.cluster, paths=["/"])))
    with shop.transaction(), expecting(404):
        client.post("/nothing/404")
        client.post("/stock/200")
    with pytest.raises(coordlib.TransactionAborted, match="status 409"), shop.transaction():
        client.post("/undone/409")
    shop.also = lambda tx: tx.fail("it is sold out")
    with pytest.raises(coordlib.TransactionAborted, match="sold out"), shop.transaction():
        client.post("/nothing/200")
        shop.cluster.map("orders")["first"] = 1
    assert shop.names() == ["stock"]


def test_a_handler_cannot_accidentally_leave_the_transaction_through_another_cluster_object(shop: Shop) -> None:
    def use_other(tx: Any) -> None:
        with pytest.raises(coordlib.UsageError, match="another cluster object"), other.transaction():
            pass
        with other.transaction(propagation="requires_new"):
            other.map("audit")["seen"] = True

    shop.also = use_other
    with (
        coordlib.local() as other,
        pytest.raises(coordlib.TransactionAborted, match="another cluster object"),
        shop.transaction(),
    ):
        shop.client().post("/stock/200").raise_for_status()
        assert other.map("audit")["seen"]


def test_a_wsgi_generator_takes_part_until_its_first_chunk(shop: Shop) -> None:
    def app(environ: Any, start_response: Any) -> Iterator[bytes]:
        for name in ("first", "second"):
            with shop.transaction() if name == "first" else coordlib.independent(), shop.transaction() as tx:
                tx.enlist(shop.database).execute(INSERT, [name])
            if name == "first":
                start_response("200 OK", [])
            yield name.encode()

    with serving(WSGIMiddleware(app, shop.cluster, paths=["/"])) as url, requests.Session() as session:
        session.trust_env = False
        session.mount(url, Adapter(url))
        with pytest.raises(Undo), shop.transaction():
            assert session.post(url).text == "firstsecond"
            raise Undo
    assert shop.names() == ["second"]


def test_wsgi_middleware_refuses_an_async_cluster() -> None:
    cluster: Any = coordlib.AsyncCluster.local()
    with pytest.raises(coordlib.ConfigError, match=r"needs a coordlib\.Cluster"):
        WSGIMiddleware(lambda environ, start_response: [], cluster)


def test_system_exit_in_a_wsgi_handler_rolls_back_and_reaches_the_server(shop: Shop) -> None:
    shop.also = lambda tx: sys.exit()
    with pytest.raises(SystemExit), shop.transaction():
        shop.client().post("/stock/200")
    assert shop.names() == []
    assert not shop.postgres.prepared()


def test_start_response_reraises_an_error_that_is_reported_after_the_vote(shop: Shop) -> None:
    def app(environ: Any, start_response: Any) -> Iterator[bytes]:
        start_response("200 OK", [])
        yield b"first"
        start_response("500 Internal Server Error", [], (Undo, Undo(), None))
        yield b"error page"

    with shop.transaction(), pytest.raises(Undo):
        shop.client(httpx.WSGITransport(WSGIMiddleware(app, shop.cluster, paths=["/"]))).get("/")


# --- ASGI -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("layers", [1, 2])
def test_fastapi_with_chains_parallel_calls_hooks_streams_and_background_tasks(shop: Shop, layers: int) -> None:
    cluster, app = coordlib.AsyncCluster.local(), FastAPI()
    database = shop.postgres.make("shop")
    for _ in range(layers):  # an app that is mounted in another one has two layers
        app.add_middleware(ASGIMiddleware, cluster=cluster, paths=["/"])

    async def server(*arguments: Any) -> None:
        await asyncio.create_task(app(*arguments), context=Context())

    inner = httpx.ASGITransport(server, raise_app_exceptions=False)
    client = httpx.AsyncClient(base_url=ORIGIN, transport=AsyncTransport(ORIGIN, transport=inner))
    hook_calls: list[list[str]] = []

    async def hook() -> None:
        hook_calls.append(shop.names())

    @cluster.transactional
    async def insert(name: str) -> None:
        async with cluster.transaction() as tx:
            await (await tx.enlist(database)).execute(INSERT, [name])
            if name == "hooked":
                tx.on_commit(hook)

    @app.post("/rows/{names:path}")
    async def chain(names: str) -> None:
        name, _, rest = names.partition("/")
        await insert(name)
        if rest:
            with independent_calls():
                await client.post(f"/rows/{rest}")
        assert name != "raises"

    @app.get("/missing")
    @cluster.transactional
    async def missing() -> None:
        raise HTTPException(404)

    @app.post("/later")
    async def later(tasks: BackgroundTasks) -> StreamingResponse:
        async def body() -> AsyncIterator[bytes]:
            yield b"streamed"

        await insert("undone")
        tasks.add_task(insert, "background")
        return StreamingResponse(body())

    async def main() -> None:
        async with cluster:
            cluster.resource(database)
            async with cluster.transaction():
                assert (await client.get("/missing")).status_code == 404
                with independent_calls():
                    await asyncio.gather(client.post("/rows/a/b/c"), client.post("/rows/hooked"))
            with pytest.raises(coordlib.TransactionAborted, match="AssertionError"):
                async with cluster.transaction():
                    assert (await client.post("/rows/d/raises")).status_code == 200
            with pytest.raises(Undo):
                async with cluster.transaction():
                    assert (await client.post("/later")).text == "streamed"
                    raise Undo
            assert (
                await httpx.AsyncClient(transport=inner).post(f"{ORIGIN}/rows/e", headers={HEADER: "x"})
            ).status_code == 403
        database.close()

    asyncio.run(main())
    assert shop.names() == ["a", "b", "c", "hooked"]
    assert ["hooked" in names for names in hook_calls] == [True]


# --- error handlers ---------------------------------------------------------------------------------------


def test_an_asgi_application_that_sends_no_response_is_rolled_back(cluster: coordlib.Cluster) -> None:
    store = cluster.resource(Store("stock"))

    async def app(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.to_thread(lambda: cluster.current_transaction().enlist(store).append("row"))

    async def serve(request: httpx.Request) -> httpx.Response:
        headers = [(name.lower(), value) for name, value in request.headers.raw]
        scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": headers}
        await ASGIMiddleware(app, cluster, paths=["/"])(scope, AsyncMock(), AsyncMock())
        assert (store.rows, store.held) == ([], {})
        return httpx.Response(500)

    client = httpx.AsyncClient(transport=AsyncTransport(ORIGIN, transport=httpx.MockTransport(serve)))
    with pytest.raises(coordlib.errors.VoteMissing), cluster.transaction():
        asyncio.run(client.post(f"{ORIGIN}/"))


class Account(str):
    def close(self) -> None:
        """Despite this method, an account is not a connection."""


def test_the_hooks_of_a_flask_callee_have_its_application_and_the_declared_values_of_g(shop: Shop) -> None:
    app, seen = flask.Flask("shop"), list[object]()

    @app.post("/")
    def view() -> flask.Response:
        flask.g.tenant, flask.g.other = Account("acme"), 1
        shop.cluster.on_commit(lambda: seen.append((flask.current_app.name, flask.g.tenant, "other" in flask.g)))
        response = flask.Response()
        response.call_on_close(lambda: shop.cluster.on_commit(lambda: seen.append("closed")))
        return response

    middleware = WSGIMiddleware(app, shop.cluster, paths=["/"], flask_g=["tenant", "absent"])
    with serving(middleware) as url, httpx.Client(transport=Transport(url)) as client:
        with shop.transaction():
            client.post(url)
            assert seen == []
        until(lambda: set(seen) == {("shop", "acme", False), "closed"})


@pytest.mark.parametrize(("path", "flask_g"), [("tenant", None), ("tenant", []), ("file", None), ("task", None)])
def test_a_hook_that_would_lose_a_value_of_g_is_refused_until_there_is_a_declaration(
    shop: Shop, path: str, flask_g: list[str] | None
) -> None:
    app, seen = flask.Flask("shop"), list[object]()

    @app.post("/<path>")
    def view(path: str) -> str:
        flask.g.file = io.BytesIO()
        if path != "file":
            flask.g.tenant = "acme"
        register = partial(defer, "task") if path == "task" else shop.cluster.on_commit
        with contextlib.suppress(coordlib.UsageError):
            register(lambda: seen.append(list(flask.g)))
        return ""

    middleware = WSGIMiddleware(app, shop.cluster, paths=["/"], flask_g=flask_g)
    with serving(middleware) as url, httpx.Client(transport=Transport(url)) as client:
        if (path, flask_g) == ("tenant", None):
            with pytest.raises(coordlib.TransactionAborted, match=r'flask_g=\["tenant"\]'), shop.transaction():
                client.post(f"{url}/{path}")
            assert seen == []
        else:
            with shop.transaction():
                client.post(f"{url}/{path}")
            until(lambda: seen == [[]])


@pytest.mark.parametrize("flask_g", ["tenant", [1], True])
def test_flask_g_must_be_a_list_of_names(cluster: coordlib.Cluster, flask_g: Any) -> None:
    with pytest.raises(coordlib.ConfigError, match="flask_g must be a list"):
        WSGIMiddleware(flask.Flask("shop"), cluster, flask_g=flask_g)


@pytest.mark.parametrize("owner", ["app", "blueprint"])
@pytest.mark.parametrize("key", [Undo, Exception, 500])
def test_an_exception_that_flask_answers_with_200_votes_no(shop: Shop, owner: str, key: Any) -> None:
    app, blueprint = flask.Flask("shop"), flask.Blueprint("rows", "shop")

    @blueprint.post("/<name>")
    def insert(name: str) -> str:
        if name != "nothing":
            shop.cluster.current_transaction().enlist(shop.database).execute(INSERT, [name])
        raise Undo

    (app if owner == "app" else blueprint).register_error_handler(key, lambda error: "sorry")
    app.register_blueprint(blueprint)
    client = shop.client(httpx.WSGITransport(WSGIMiddleware(app, shop.cluster, paths=["/"])))
    with shop.transaction():
        assert client.post("/nothing").status_code == 200
    with pytest.raises(coordlib.TransactionAborted, match="Undo"), shop.transaction():
        assert client.post("/half").status_code == 200
    assert shop.names() == []


@pytest.mark.parametrize("layout", ["added", "wrapped", "mounted"])
@pytest.mark.parametrize("key", [Undo, Exception, 409, "redirect"])
@pytest.mark.parametrize("kind", [FastAPI, Starlette])
def test_an_exception_that_starlette_answers_without_an_error_status_votes_no(
    shop: Shop, kind: type[Starlette], key: Any, layout: str
) -> None:
    def insert(request: object) -> None:
        shop.cluster.current_transaction().enlist(shop.database).execute(INSERT, ["half"])
        raise {409: HTTPException(409), "redirect": HTTPException(303)}.get(key, Undo())

    async def answer(request: object, error: Exception) -> Response:
        return Response("sorry")

    async def pass_on(request: object, call_next: Any) -> Any:
        return await call_next(request)

    inner = kind(routes=[Route("/", insert)])
    inner.add_middleware(BaseHTTPMiddleware, dispatch=pass_on)  # sends the response from another task
    if key != "redirect":
        inner.add_exception_handler(key, answer if kind is FastAPI else lambda *_: Response("sorry"))
    app: Any = kind(routes=[Mount("", inner)]) if layout == "mounted" else inner
    if layout == "wrapped":
        app = ASGIMiddleware(app, shop.cluster, paths=["/"])
    else:
        app.add_middleware(ASGIMiddleware, cluster=shop.cluster, paths=["/"])

    async def server(*arguments: Any) -> None:
        await asyncio.create_task(app(*arguments), context=Context())

    async def main() -> None:
        transport = AsyncTransport(ORIGIN, transport=httpx.ASGITransport(server, raise_app_exceptions=False))
        async with shop.transaction():
            await httpx.AsyncClient(transport=transport).get(ORIGIN)

    with pytest.raises(coordlib.TransactionAborted, match=r"Undo|HTTPException"):
        asyncio.run(main())
    assert shop.names() == []


def test_fail_aborts_only_if_the_callee_has_written_and_dooms_any_other_transaction(shop: Shop) -> None:
    shop.also = lambda tx: tx.fail("out of stock")
    with shop.transaction():
        shop.client().post("/nothing/200")
    with pytest.raises(coordlib.TransactionAborted, match="out of stock"), shop.transaction():
        shop.client().post("/stock/200")
    with pytest.raises(coordlib.TransactionAborted, match="out of stock"):
        shop.client().post("/alone/200")
    assert shop.names() == []


def test_a_commit_does_not_need_the_event_loops_default_executor(shop: Shop) -> None:
    """All of the executor's threads may be waiting for this transaction. A commit that needed one would deadlock."""

    async def main() -> None:
        loop, is_done = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        async with shop.transaction() as tx:
            tx.enlist(shop.database).execute(INSERT, ["a"])
            # Occupy the only thread, like a job that waits for this transaction's rows or connection.
            waiter = loop.run_in_executor(None, is_done.wait, LONG)
        is_done.set()
        assert await waiter

    asyncio.run(main())


# --- Django -----------------------------------------------------------------------------------------------

DJANGO = """
import asyncio, contextlib, sys
import httpx, psycopg
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import Http404, HttpResponse
from django.urls import path
from coordlib.contrib.web import expecting

import coordlib
from coordlib.contrib.httpx import AsyncTransport, Transport
from coordlib.databases.postgresql.resource import PostgreSQL

cluster = coordlib.local()
database = cluster.resource(PostgreSQL("shop", sys.argv[1], is_durable=False))
conflicts = [psycopg.errors.SerializationFailure()]

def view(request, name):
    if name == "missing":
        raise Http404
    with cluster.transaction() as tx:
        tx.enlist(database).execute("INSERT INTO item VALUES (%s)", [name])
    if conflicts:
        raise conflicts.pop()
    return HttpResponse()

def failing(get_response):
    def middleware(request):
        response = get_response(request)
        assert request.path != "/half"
        return response
    return middleware

def handler500(request):
    return HttpResponse("sorry")

urlpatterns = [path("<name>", view)]
settings.configure(
    COORDLIB_HANDLE=cluster, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["a"], SECRET_KEY="x",
    COORDLIB_PATHS=["/"],
    # The outer middleware must preserve the inner one's vote.
    MIDDLEWARE=[*["coordlib.contrib.django.TransactionMiddleware"] * 2, "__main__.failing"],
)
client = httpx.Client(transport=Transport("http://a", transport=httpx.WSGITransport(get_wsgi_application())))
tasks = httpx.AsyncClient(transport=AsyncTransport("http://a", transport=httpx.ASGITransport(get_asgi_application())))

def post_wsgi(url, **options):
    return client.post(url, **options).status_code

def post_asgi(url, **options):
    return asyncio.run(tasks.post(url, **options)).status_code

for post in (post_wsgi, post_asgi):
    @cluster.transactional(timeout=60)
    def order():
        with expecting(404):
            assert (post("http://a/missing"), post(f"http://a/{post.__name__}%20a?a=b%20c")) == (404, 200)

    order()
    tx = cluster.transaction(timeout=60).begin()
    assert post("http://a/undone") == 200
    tx.rollback()
    with contextlib.suppress(coordlib.TransactionAborted), cluster.transaction(timeout=60):
        assert post("http://a/half") == 200
    assert post(f"http://a/alone_{post.__name__}") == 200
bare = httpx.Client(transport=httpx.WSGITransport(get_wsgi_application()))
assert bare.post("http://a/stranger", headers={"Coordlib-Transaction": "x"}).status_code == 403
"""


def test_django_takes_part_under_wsgi_and_asgi(shop: Shop) -> None:
    # The application runs in a separate process, because Django's settings are global.
    subprocess.run([sys.executable, "-c", DJANGO, shop.postgres.conninfo], check=True)
    assert shop.names() == ["alone_post_asgi", "alone_post_wsgi", "post_asgi a", "post_wsgi a"]
