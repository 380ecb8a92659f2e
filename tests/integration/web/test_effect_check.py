"""Tests of the check that reports the side effects of joined requests."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import coordlib
from coordlib.testing import report_effects


def test_each_effect_is_reported_once_with_its_line_and_nothing_else_is(tmp_path: Path, redis_socket: Path) -> None:
    """The application is installed like a library, so its location does not give it away."""
    (installed := tmp_path / "site-packages").mkdir()
    shutil.copy(Path(__file__).parents[2] / "support/effects_app.py", installed)
    command = [sys.executable, "-c", "import effects_app; effects_app.main()", str(redis_socket)]
    results = json.loads(subprocess.check_output(command, cwd=installed, timeout=120))
    wrong = []
    for middleware, name, line, reports in results:
        action = name.partition(":")[0]
        details = [text.partition(f"POST /{name} ")[2] for text in reports]
        if [action in text and f"effects_app.py:{line}," in text for text in details] != ([True] if action else []):
            wrong.append(f"{middleware} {name}: {reports}")
    assert results
    assert not wrong, "\n".join(wrong)


SITE_WITH_SESSIONS = """
import sys, coordlib, coordlib.testing, django.conf, django.http, django.test, django.urls

def pass_on(get_response):
    return lambda request: get_response(request)

def view(request):
    request.session["user"] = "ada"
    return django.http.HttpResponse()

urlpatterns = [django.urls.path("", view)]
django.conf.settings.configure(
    ROOT_URLCONF="__main__",
    MIDDLEWARE=[
        "coordlib.contrib.django.TransactionMiddleware",
        "__main__.pass_on",
        "django.contrib.sessions.middleware.SessionMiddleware",
    ],
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1]}},
    COORDLIB_HANDLE=(cluster := coordlib.local()),
    COORDLIB_PATHS=["/"],
    COORDLIB_DATABASES={},
)
django.setup()
coordlib.testing.report_effects()
with cluster, cluster.transaction(timeout=60), cluster.export_transaction("POST") as call:
    with coordlib.independent():
        response = django.test.Client().post("/", headers={"Coordlib-Transaction": call.header})
    call.receive(response["Coordlib-Vote"])
"""


def test_a_middleware_is_not_blamed_for_the_effects_of_the_next_one(redis_socket: Path) -> None:
    command = [sys.executable, "-c", SITE_WITH_SESSIONS, f"unix://{redis_socket}"]
    log = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stderr
    assert "django/contrib/sessions/backends/cache.py" in log


SERVICE = """
import contextvars, logging, pathlib, sys, coordlib
from coordlib.contrib.web import WSGIMiddleware

logging.basicConfig(stream=sys.stdout, format="%(message)s")
cluster = coordlib.local()
server_context = contextvars.Context()

def write(name):
    pathlib.Path(name).write_text("")

def app(environ, start_response):
    environ["handler"](environ["PATH_INFO"][1:])
    start_response("200 OK", [])
    return []

def post(middleware, name, handler=write, is_joined=True):
    environ, response = {"REQUEST_METHOD": "POST", "PATH_INFO": "/" + name, "handler": handler}, {}
    serve = lambda: server_context.run(middleware, environ, lambda status, headers: response.update(headers))
    if not is_joined:
        return serve()
    with cluster.transaction(timeout=60), cluster.export_transaction("POST") as call:
        environ["HTTP_COORDLIB_TRANSACTION"] = call.header
        serve()
        call.receive(response["Coordlib-Vote"])
"""


def reported_paths(directory: Path, program: str) -> list[str]:
    """Run `program` after `SERVICE` in a new process, because the patches of the check cannot be removed."""
    (script := directory / "service.py").write_text(SERVICE + textwrap.dedent(program) + "\ncluster.close()")
    output = subprocess.check_output([sys.executable, script], cwd=directory, text=True, timeout=60)
    return re.findall(r"^POST (\S+) .* which an abort cannot undo", output, re.MULTILINE)


def test_the_check_applies_to_an_existing_middleware_until_its_block_ends(tmp_path: Path) -> None:
    program = """
        from coordlib.testing import report_effects
        middleware = WSGIMiddleware(app, cluster, paths=["/"])
        with report_effects():
            post(middleware, "first")
        post(middleware, "between", lambda name: write(name))
        with report_effects():
            post(middleware, "second")
    """
    assert reported_paths(tmp_path, program) == ["/first", "/second"]


def test_a_later_request_in_the_same_context_is_not_taken_for_the_joined_one(tmp_path: Path) -> None:
    program = """
        from coordlib.testing import report_effects
        report_effects()
        middleware = WSGIMiddleware(app, cluster, paths=["/"])
        post(middleware, "joined")
        post(middleware, "plain", lambda name: write(name), is_joined=False)
        post(middleware, "initiator", cluster.transactional(lambda name: write(name)), is_joined=False)
    """
    assert reported_paths(tmp_path, program) == ["/joined"]


def test_a_streamed_body_is_checked_under_asgi(tmp_path: Path) -> None:
    program = """
        import asyncio
        from coordlib.contrib.web import ASGIMiddleware
        from coordlib.testing import report_effects

        async def stream(scope, receive, send):
            await send({"type": "http.response.start", "status": 200})
            write("late")

        async def send(message):
            call.receive(message["headers"][0][1].decode())

        report_effects()
        with cluster.transaction(timeout=60), cluster.export_transaction("POST") as call:
            headers = [(b"coordlib-transaction", call.header.encode())]
            scope = {"type": "http", "method": "POST", "path": "/stream", "headers": headers}
            server_context.run(asyncio.run, ASGIMiddleware(stream, cluster, paths=["/"])(scope, None, send))
    """
    assert reported_paths(tmp_path, program) == ["/stream"]


def test_a_queue_that_is_imported_by_the_first_request_is_checked(tmp_path: Path) -> None:
    program = """
        from coordlib.testing import report_effects

        def send_task(name):
            import huey
            huey.SqliteHuey(fsync=False).task()(print)()

        report_effects()
        post(WSGIMiddleware(app, cluster, paths=["/"]), "task", send_task)
    """
    assert reported_paths(tmp_path, program) == ["/task"]


def test_an_effect_in_an_accepted_function_is_not_reported(tmp_path: Path) -> None:
    program = """
        from coordlib.testing import report_effects

        def reviewed(name):
            pathlib.Path(name).write_text("")

        report_effects(accepted=["service.py:reviewed"])
        middleware = WSGIMiddleware(app, cluster, paths=["/"])
        post(middleware, "accepted", reviewed)
        post(middleware, "checked")
    """
    assert reported_paths(tmp_path, program) == ["/checked"]


def test_a_service_without_the_check_imports_nothing_for_tests(tmp_path: Path) -> None:
    program = """
        import coordlib.contrib.django
        post(WSGIMiddleware(app, cluster, paths=["/"]), "default")
        assert "coordlib.testing" not in sys.modules
    """
    assert reported_paths(tmp_path, program) == []


def test_an_accepted_effect_must_name_a_file() -> None:
    with pytest.raises(coordlib.ConfigError, match="a place like"):
        report_effects(accepted=["shop.views"])


TURN_ON = "import coordlib.testing; coordlib.testing.report_effects()"


def test_the_check_can_be_turned_on_under_gevent() -> None:
    program = f"import gevent.monkey; gevent.monkey.patch_all(); {TURN_ON}"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_the_check_imports_no_task_queue_and_neither_pytest_nor_the_simulator() -> None:
    program = f"import sys; {TURN_ON}; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60).split()
    assert {"celery", "dramatiq", "huey", "rq", "pytest", "coordlib.testing.simulation"}.isdisjoint(modules)
