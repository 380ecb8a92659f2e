"""Check what an application may do while a real uWSGI is loading it."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.application_servers import find_server
from tests.support.programs import ROOT, until

pytestmark = [pytest.mark.slow, pytest.mark.uwsgi]

PRELUDE = """
import logging, pathlib, uwsgi, coordlib

application = print
cluster = coordlib.local()

def record(name):
    pathlib.Path(f"{name}-{uwsgi.worker_id()}").touch()
"""

DEFERS = """
log = logging.getLogger("coordlib")
log.setLevel("INFO")
log.addFilter(lambda _: record("started"))  # unlike a call on the cluster object, this cannot start it
cluster.start(wait=False)
"""

HAS_OWN_HOOK = """
import uwsgidecorators
uwsgidecorators.postfork(lambda: record("hook"))
"""

SIGNALS_ITSELF = """
import os, signal
with cluster.transaction(), cluster.lock("a"):
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})  # as while the main thread is handling an earlier one
    os.kill(os.getpid(), signal.SIGHUP)
if signal.SIGHUP in signal.sigpending():
    record("pending")
"""

VOTES = """
@cluster.participant("shop")
class Shop:
    def order(self):
        pass

cluster.host_services()
with cluster.transaction(timeout=60):
    cluster.service("shop").order()
record("voted")
"""


@contextmanager
def run_uwsgi(directory: Path, code: str, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    (directory / "app.py").write_text(PRELUDE + code)
    command = [find_server("uwsgi"), "--need-app", "--processes=2", "--socket=socket", "--module=app", *options]
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}"}
    with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def wait_for_both_workers(directory: Path, name: str) -> None:
    until(lambda: {path.name for path in directory.glob(f"{name}-*")} == {f"{name}-1", f"{name}-2"})


@pytest.mark.parametrize("options", [[], ["--master"]])
def test_using_the_cluster_before_an_unsafe_fork_names_the_missing_option(
    tmp_path: Path, options: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    with run_uwsgi(tmp_path, "cluster.ids().mint()", *options) as process:
        assert process.wait(60) != 0
    assert "Run uWSGI with --lazy-apps or --py-call-uwsgi-fork-hooks" in capfd.readouterr().err


@pytest.mark.parametrize("options", [["--lazy-apps"], ["--master", "--lazy-apps"]])
def test_a_lazy_application_may_use_the_cluster_while_it_loads(tmp_path: Path, options: list[str]) -> None:
    with run_uwsgi(tmp_path, "cluster.ids().mint(); record('minted')", *options):
        wait_for_both_workers(tmp_path, "minted")


def test_the_start_is_also_deferred_without_a_master(tmp_path: Path) -> None:
    with run_uwsgi(tmp_path, DEFERS):
        wait_for_both_workers(tmp_path, "started")


@pytest.mark.parametrize("code", [HAS_OWN_HOOK + DEFERS, DEFERS + HAS_OWN_HOOK], ids=["before", "after"])
def test_a_deferred_start_keeps_the_applications_own_hooks(tmp_path: Path, code: str) -> None:
    with run_uwsgi(tmp_path, code, "--master"):
        wait_for_both_workers(tmp_path, "started")
        wait_for_both_workers(tmp_path, "hook")


def test_coordlibs_threads_leave_a_stop_signal_to_the_main_thread(tmp_path: Path) -> None:
    with run_uwsgi(tmp_path, SIGNALS_ITSELF, "--master", "--lazy-apps"):
        wait_for_both_workers(tmp_path, "pending")


@pytest.mark.parametrize("is_graceful", [False, True])
def test_a_worker_that_votes_warns_if_sigterm_would_stop_it_abruptly(
    tmp_path: Path, is_graceful: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    options = ["--hook-master-start=unix_signal:15 gracefully_kill_them_all"] if is_graceful else []
    with run_uwsgi(tmp_path, VOTES, "--master", "--lazy-apps", "--die-on-term", *options):
        wait_for_both_workers(tmp_path, "voted")
    assert ("their hooks are lost" in capfd.readouterr().err) is not is_graceful
