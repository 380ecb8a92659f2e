"""A test of the gRPC example with real PostgreSQL. The situations are in `tests.support.grpc_program`."""

from __future__ import annotations

import subprocess
import sys

from tests.support.databases import Postgres
from tests.support.programs import ROOT


def test_unary_calls_follow_the_transaction_and_streams_are_refused(postgres: Postgres) -> None:
    subprocess.run([sys.executable, "-m", "tests.support.grpc_program", postgres.url], cwd=ROOT, check=True)
    assert postgres.rows() == [
        "kept",
        "kept after a conflict",
        "kept after an error",
        "kept first",
        "kept second",
        "kept without a transaction",
    ]
    assert not postgres.prepared()
