"""The demo's transactions on a cluster of one member, with databases and with a broken guarantee. See test_demo
for whole demos.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from coordlib.cli import main
from coordlib.cli.demo import stores
from coordlib.cli.demo.placing import SERVICES, Orders
from coordlib.cli.demo.stores import open_store
from coordlib.cli.demo.view import View
from coordlib.testing.databases import ServerMissing
from tests.cli.conftest import Members

IS_REQUIRED = os.environ.get("REQUIRE_DATABASES") == "1"


@contextmanager
def open_orders(solo: Members, kind: str = "", sabotage: str = "") -> Iterator[tuple[Orders, io.StringIO]]:
    directory, output = solo.directory / "placing", io.StringIO()
    directory.mkdir()
    environment = {
        "COORDLIB_CLUSTER": "shop",
        "COORDLIB_ENDPOINTS": solo.endpoints["solo"],
        "COORDLIB_SECRET": solo.secret,
        "COORDLIB_SESSION_TTL": "2",
        "ORDERS_SABOTAGE": sabotage,
    }

    def read_orders(orders: list[str]) -> dict[str, str]:
        return {order: str(solo.clusters["solo"].map("orders").get(order)) for order in orders}

    with ExitStack() as stack:
        of_services = {}
        for name in SERVICES:
            of_services[name] = open_store(kind, directory / name)
            stack.callback(of_services[name].close)
        desk = Orders(View([], output), environment, directory, of_services, read_orders)
        with desk:
            desk.open()
            yield desk, output


@pytest.mark.slow
def test_an_order_over_services_with_databases_is_atomic(solo: Members) -> None:
    """
    Each service has a PostgreSQL server. The second order survives the death of both servers, with their
    prepared transactions.
    """
    try:
        with open_orders(solo, "postgres") as (desk, output):
            assert desk.place_and_kill_before_the_decision() == []
            assert desk.place_and_kill_after_the_decision() == []
    except ServerMissing as missing:
        if IS_REQUIRED:
            pytest.fail(f"REQUIRE_DATABASES=1, but {missing}")
        pytest.skip(str(missing))
    assert "inventory with its PostgreSQL" in output.getvalue()
    assert output.getvalue().count("is dead as well") == 2


def test_committing_an_aborted_order_fails_the_proof(solo: Members) -> None:
    with open_orders(solo, sabotage="order") as (desk, _):
        assert desk.place_and_kill_before_the_decision() == [
            "inventory has committed order o-1",
            "billing has committed order o-1",
        ]


def test_a_missing_database_is_reported_before_the_demo_starts(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """One line says what to install. Nothing is left behind."""

    def missing() -> stores._Database:
        raise ServerMissing("initdb is not installed: apt-get install postgresql")

    monkeypatch.setitem(stores._DATABASES, "postgres", missing)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert main(["demo", "--plain", "--db", "postgres"]) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert err == "coordlib demo: initdb is not installed: apt-get install postgresql\n"
    assert list(tmp_path.iterdir()) == []
