"""Helpers for recording what an application leaves behind when it is killed in the middle of its commits."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import coordlib
from coordlib.testing.ports import free_endpoints
from tests.support.clusters import single_member

BEFORE_DECISION = "coordlib.txn.commit._decide_body"
AFTER_DECISION = "coordlib.txn.commit._send_commit_gen"
BEFORE_CALLEE_COMMITS = "coordlib.txn.service_branches.ServiceBranches._apply_decision_gen"
BEFORE_JOURNAL_HAS_OUTCOME = "coordlib.txn.journal.SqliteJournal.decide"

TIMEOUT_SECONDS = 300
"""The timeout of the transactions, which is long so that none of them ends before the crash."""


def member(directory: Path) -> coordlib.Cluster:
    """Return the application's cluster object. Recovery has to wait for its session to expire, so that is brief."""
    settings = single_member(directory / "a", node="a", members=free_endpoints(["a"]))
    return coordlib.Cluster(**settings, isolation="thread", session_ttl=2)


def run_and_kill(application: Callable[..., None], *arguments: object) -> None:
    """Call `application` in a new process, which is killed as soon as the function returns."""
    process = multiprocessing.get_context("spawn").Process(target=_run_and_die, args=(application, *arguments))
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGKILL, "the application has failed before its crash"


def _run_and_die(application: Callable[..., None], *arguments: object) -> None:
    application(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)


def stall(transaction: Callable[[], None], at: str) -> None:
    """Run `transaction` on a new thread until the library calls the function named `at`, and block that call."""
    has_arrived = threading.Event()

    def block(*_arguments: object, **_options: object) -> None:
        has_arrived.set()
        threading.Event().wait()

    with patch(at, block):
        threading.Thread(target=transaction, daemon=True).start()
        assert has_arrived.wait(60), f"the transaction has not reached {at}"
