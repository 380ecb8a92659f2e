"""Run the complete examples that are in docstrings instead of on a page."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

import coordlib
from coordlib.contrib.web import expecting
from coordlib.databases import Finish, Resource, Vote
from coordlib.types import ExportedCall


def _run_example_of(documented: type, **names: object) -> dict[str, Any]:
    (source,) = re.findall(r"::\n((?:\n|    .*\n)+)", inspect.getdoc(documented) or "")
    exec(dedent(source), names)
    return names


@pytest.mark.usefixtures("long_commit_timeouts")
def test_the_example_of_a_resource_commits_and_recovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    example = _run_example_of(Resource)
    assert example["query"]("SELECT state, messages FROM outbox") == [("committed", '["Thank you!"]')]

    outbox = example["outbox"]
    batch = outbox.begin(b"gtid", b"bqual", lambda: 1.0)
    batch.connection.append("Orphaned")
    assert batch.prepare() is Vote.YES
    (orphan,) = outbox.prepared()
    results = [outbox.finish(orphan, commit) for commit in (False, False, True)]
    assert results == [Finish.DONE, Finish.ALREADY, Finish.HEURISTIC_ROLLBACK]
    outbox.begin(b"gtid", b"unprepared", lambda: 1.0).rollback()


@pytest.mark.usefixtures("long_commit_timeouts")
def test_the_example_of_another_protocol_retries_a_conflict_and_survives_a_harmless_error() -> None:
    errors: dict[str, list[Exception]] = {"apple": [coordlib.TransactionConflict("deadlock")], "pear": [LookupError()]}

    def reserve(sku: str) -> None:
        if errors[sku]:
            raise errors[sku].pop()

    with coordlib.local() as cluster:
        example = _run_example_of(
            ExportedCall, coordlib=coordlib, cluster=cluster, expecting=expecting, reserve=reserve
        )
        example["order"]("apple")
        example["order"]("pear")
        assert dict(cluster.map("orders")) == {"apple": "ok", "pear": "LookupError"}
