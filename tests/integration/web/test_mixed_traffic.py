"""
Real servers receive plain, committing and aborting requests at once, from more callers than they have connections.

Every acknowledged write must exist, no aborted write may be kept or seen, and the server must still answer afterwards.
Each application first serves plain requests alone, which shows that it is correct without transactions.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import pytest

import coordlib
from coordlib.contrib.httpx import Transport
from tests.support.application_servers import find_server
from tests.support.databases import Postgres, sql
from tests.support.programs import ROOT, until

pytestmark = pytest.mark.slow

KINDS = ["plain", "committing", "aborting"]
POOL_SIZE = 4
CALLERS = 12  # each has a shelf of its own, with its number
SHARED_SHELF = CALLERS
WRITES_PER_CALLER = 8
TIMEOUT_S = 20

UVICORN = "uvicorn --log-level warning --fd {fd} tests.support.shelves_app"
GUNICORN = "gunicorn --no-control-socket --threads {threads} --bind fd://{fd} tests.support.shelves_app"
SERVERS = {
    "fastapi": f"{UVICORN}.with_sqlalchemy:asgi",
    "flask": f"{GUNICORN}.with_sqlalchemy:wsgi",
    "django-asgi": f"{UVICORN}.with_django:asgi",
    "django-wsgi": f"{GUNICORN}.with_django:wsgi",
}


class CallerAborts(Exception):
    pass


@dataclass
class Call:
    """A request, as its caller saw it."""

    kind: str
    shelf: int
    name: str
    seen: list[str] = field(default_factory=list)
    error: Exception | None = None

    @property
    def is_acknowledged(self) -> bool:
        return self.kind != "aborting" and self.error is None

    @property
    def is_in_doubt(self) -> bool:
        is_unanswered = self.kind == "plain" and isinstance(self.error, httpx.TransportError)
        return is_unanswered or isinstance(self.error, coordlib.TransactionOutcomeUnknown)


class Traffic:
    """The callers of one handler, and a record of their calls."""

    def __init__(self, cluster: coordlib.Cluster, client: httpx.Client, postgres: Postgres) -> None:
        self._cluster = cluster
        self._client = client
        self._postgres = postgres
        self._calls: list[Call] = []
        self._turn = threading.Lock()

    def send(self, kind: str, shelf: int, timeout: float = TIMEOUT_S) -> Call:
        call = Call(kind, shelf, f"{kind}-{uuid.uuid4().hex[:12]}")
        self._calls.append(call)
        try:
            with (
                suppress(CallerAborts),
                nullcontext() if kind == "plain" else self._cluster.transaction(timeout=timeout),
            ):
                call.seen = self._client.post(f"/{call.name}/{shelf}").raise_for_status().json()
                if kind == "aborting":
                    raise CallerAborts
        except (coordlib.CoordError, httpx.HTTPError) as error:
            call.error = error
        return call

    def mix(self, *, takes_turns: bool, may_be_refused: bool = False) -> None:
        """
        Make every caller complete its writes, and check the result.

        Args:
            takes_turns: Whether only one caller at a time writes to the shared shelf. A handler that blocks the event
                loop needs this, because a conflict over a row may stall it until the timeout.
            may_be_refused: Whether a caller tries again after an error response.
        """
        deadline = time.monotonic() + 3 * TIMEOUT_S

        def write(kind: str, caller: int) -> Exception | None:
            done = 0
            while done < WRITES_PER_CALLER:
                with self._choose_shelf(caller, may_conflict=not takes_turns and done % 2 == 0) as shelf:
                    error = self.send(kind, shelf).error
                if error is None:
                    done += 1
                elif not may_be_refused or isinstance(error, httpx.TransportError) or time.monotonic() > deadline:
                    return error
            return None

        errors = run_callers(write)
        self.check_rows()
        assert not errors, "requests failed"
        self.check_server()

    @contextmanager
    def _choose_shelf(self, caller: int, *, may_conflict: bool) -> Iterator[int]:
        has_turn = self._turn.acquire(blocking=False)
        yield SHARED_SHELF if has_turn or may_conflict else caller
        if has_turn:
            self._turn.release()

    def check_rows(self) -> None:
        until(lambda: not self._postgres.prepared(), TIMEOUT_S)
        kept = set(self._postgres.rows())
        acknowledged = {call.name for call in self._calls if call.is_acknowledged}
        aborted = {call.name for call in self._calls if not call.is_in_doubt} - acknowledged
        seen = {name for call in self._calls for name in call.seen}
        faults = {"lost": acknowledged - kept, "aborted but kept": aborted & kept, "aborted but seen": aborted & seen}
        assert not {fault: len(names) for fault, names in faults.items() if names}
        sizes = dict(sql(self._postgres.observer, "SELECT id, size FROM shelf WHERE size > 0"))
        assert sizes == Counter(call.shelf for call in self._calls if call.name in kept)

    def check_server(self) -> None:
        for kind in [*KINDS, *KINDS]:
            assert self.send(kind, SHARED_SHELF).error is None, "the server has not recovered"
            self.check_rows()


def run_callers(work: Callable[[str, int], Exception | None]) -> list[Exception]:
    """Run `work` for all callers at once, passing each one's kind and number. Return the errors that it returns."""
    with ThreadPoolExecutor(CALLERS) as pool:
        return list(filter(None, pool.map(work, KINDS * CALLERS, range(CALLERS))))


@pytest.fixture(scope="module")
def local_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("cluster")


@pytest.fixture(scope="module")
def cluster(local_dir: Path) -> Iterator[coordlib.Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COORDLIB_LOCAL_DIR", str(local_dir))
        cluster = coordlib.Cluster.from_env()
    with cluster:
        yield cluster


@contextmanager
def serve(command: str, postgres: Postgres, local_dir: Path) -> Iterator[str]:
    """Run a server for the duration of the block, and yield its origin."""
    environment = os.environ | {
        "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}",
        "COORDLIB_LOCAL_DIR": str(local_dir),
        "CONNINFO": postgres.conninfo,
        "DATABASE_URL": postgres.url,
        "POOL_SIZE": str(POOL_SIZE),
    }
    with socket.create_server(("127.0.0.1", 0)) as listener:
        origin = f"http://127.0.0.1:{listener.getsockname()[1]}"
        name, *arguments = command.format(fd=listener.fileno(), threads=2 * POOL_SIZE).split()
        process = subprocess.Popen(
            [find_server(name), *arguments], env=environment, pass_fds=[listener.fileno()], start_new_session=True
        )
    with process:
        try:
            httpx.get(origin, timeout=60, trust_env=False)  # this waits in the backlog until the server has started
            yield origin
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture
def traffic(variant: str, cluster: coordlib.Cluster, postgres: Postgres, local_dir: Path) -> Iterator[Traffic]:
    server, style = variant.split("/")
    sql(postgres.observer, "DROP TABLE IF EXISTS shelf; CREATE TABLE shelf (id int PRIMARY KEY, size int, newest text)")
    sql(postgres.observer, f"INSERT INTO shelf SELECT generate_series(0, {SHARED_SHELF}), 0, ''")
    with (
        serve(SERVERS[server], postgres, local_dir) as origin,
        httpx.Client(base_url=f"{origin}/{style}", transport=Transport(origin), timeout=TIMEOUT_S) as client,
    ):
        client.headers["Connection"] = "close"  # uvicorn drops a connection without notice after an exception
        traffic = Traffic(cluster, client, postgres)
        for _ in range(3):
            assert not run_callers(lambda *_: traffic.send("plain", SHARED_SHELF).error)
        traffic.check_rows()
        yield traffic


@pytest.mark.parametrize(
    "variant",
    [
        "fastapi/def-dependency",
        "fastapi/def-scoped",
        "fastapi/async-per-request",
        "fastapi/async-scoped",
        "flask/def-scoped",
        "django-wsgi/def",
        "django-asgi/async",
    ],
)
def test_every_request_succeeds_and_follows_its_own_outcome(traffic: Traffic) -> None:
    traffic.mix(takes_turns=False)


@pytest.mark.parametrize(
    "variant", ["fastapi/def-async-authentication", "fastapi/blocking-per-request", "fastapi/blocking-scoped"]
)
def test_a_burst_does_not_freeze_an_event_loop_that_uses_blocking_sessions(traffic: Traffic) -> None:
    traffic.mix(takes_turns=True)


@pytest.mark.parametrize(
    "variant", ["fastapi/def-scoped-unclosed", "fastapi/def-global", "fastapi/blocking-global", "flask/def-global"]
)
def test_a_session_that_is_never_closed_does_not_mix_up_its_requests(traffic: Traffic, variant: str) -> None:
    """A request may be refused while another transaction needs the session, but every caller must get its turns."""
    traffic.mix(takes_turns="blocking" in variant, may_be_refused=True)


@pytest.mark.parametrize("variant", ["fastapi/blocking-per-request"])
def test_a_conflict_over_a_row_does_not_stall_the_event_loop_for_good(traffic: Traffic) -> None:
    """The transactions may time out, but the plain requests must succeed."""

    def write(kind: str, caller: int) -> Exception | None:
        error = traffic.send(kind, SHARED_SHELF, timeout=2).error
        return error if kind == "plain" else None

    assert not run_callers(write), "plain requests failed"
    traffic.check_server()
