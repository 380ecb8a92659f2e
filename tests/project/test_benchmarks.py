"""Check that the benchmarks run and that the docs show the recorded results. No test asserts a speed."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import psutil
import psycopg
import pytest

from benchmarks import loads, locks
from benchmarks.clients import AsyncEtcd, Etcd
from benchmarks.measurements import MEASUREMENTS, Measurement
from benchmarks.model import STANDARD, Model, ModelError
from benchmarks.popular import Callee, CallerByHand
from benchmarks.report import PAGES, RECORD, ROOT, Record, Report, Row, write_plot
from benchmarks.servers import etcd_problem
from benchmarks.stage import CoordlibServers, Stage
from benchmarks.transfers import create_accounts
from coordlib.testing.databases import ServerMissing
from tests.support.database_servers import IS_REQUIRED
from tests.support.etcd import servers

KEYS = [key for measurement in MEASUREMENTS.values() for key in measurement.keys]


def table(name: str, *reports: Report) -> str:
    return Record(list(reports)).fill(f"<!-- measured: {name} --><!-- end -->")


@pytest.mark.parametrize("name", PAGES)
def test_a_page_shows_the_recorded_figures(name: str) -> None:
    page = (ROOT / name).read_text("utf-8")
    assert "<!-- measured: " in page
    assert Record.read(RECORD).fill(page) == page


def test_every_measurement_has_recorded_figures() -> None:
    assert Record.read(RECORD).missing() == []


@pytest.mark.parametrize(
    ("unit", "ours", "verdict"),
    [
        ("s", [1, 1.9], "better"),
        ("s", [3, 2.1], "worse"),
        ("/s", [1, 1.9], "worse"),
        ("/s", [3, 2.1], "better"),
        ("s", [1, 1, 2.1], "tie"),
        ("s", [1], "-"),
    ],
)
def test_a_side_wins_only_if_it_wins_every_round(unit: str, ours: list[float], verdict: str) -> None:
    assert Row("Put", unit, "etcd", [[figure, 2] for figure in ours]).verdict == verdict


@pytest.mark.parametrize(("ours", "verdict"), [(0.9, "better"), (0.96, "tie"), (1.04, "tie"), (1.1, "worse")])
def test_a_difference_within_the_noise_of_the_control_row_is_a_tie(ours: float, verdict: str) -> None:
    (control,) = MEASUREMENTS["control"].titles
    report = Report("", {"Put": [[ours, 1], [ours, 1]], control: [[1.01, 1], [1.05, 1]]})
    assert [row.verdict for row in Record([report]).rows()] == [verdict, "tie"]


def test_the_sides_warm_up_and_then_take_turns() -> None:
    calls = []

    def side(number: int) -> Callable[[float], list[float]]:
        def one_round(_: float) -> list[float]:
            calls.append(number)
            return [number, 10 * number]

        return one_round

    rounds = Measurement(["a", "b"], lambda _: [side(1), side(2)]).run(2, is_quick=False).rounds
    assert calls == [1, 2, 1, 2, 2, 1]
    assert rounds == {"a": [[1, 2], [1, 2]], "b": [[10, 20], [10, 20]]}


def test_published_figures_are_the_median_and_the_range_of_the_runs() -> None:
    runs = [Report("", {"Put": [[0.1, 2], [middle, 2], [99, 2]]}) for middle in (3, 8, 4)]
    page = table("table", Report.summarising(runs))
    assert "| Put | 4 s (3 to 8) | etcd | 2 s | 2.00 (1.50 to 4.00) | worse |" in page


def test_a_range_shows_both_units_if_they_differ() -> None:
    report = Report("", {"Put": [[ours, 2] for ours in (0.074, 0.09, 0.12)]})
    assert "| Put | 90 ms (74 ms to 0.12 s) |" in table("table", report)


def test_the_ratio_of_a_run_is_the_median_of_its_paired_rounds() -> None:
    run = Report("", {"Put": [[1, 2], [3, 1], [8, 4]]})  # the medians of the two sides would give 3 / 2
    assert Report.summarising([run]).rounds == {"Put": [[8, 4]]}


def test_rows_that_are_not_published_again_keep_their_own_conditions() -> None:
    old = Report("Old.", {"Put": [[3, 1]], "Lock and unlock": [[3, 1]], "A row that was removed": [[1, 1]]})
    record = Record([old]).updated(Report("New.", {"Lock and unlock": [[2, 1]]}))
    assert [list(report.rounds) for report in record.reports] == [["Lock and unlock"], ["Put"]]
    assert table("table", *record.reports).splitlines()[4:8] == [
        "| Put† | 3 s | etcd | 1 s | 3.00 | - |",
        "| Lock and unlock | 2 s | etcd | 1 s | 2.00 | - |",
        "",
        "New. †Old.",
    ]


@pytest.mark.parametrize(("version", "is_refused"), [("3.4.23", True), ("3.5.30", False), ("3.10.0", False)])
def test_only_a_maintained_etcd_may_be_published(
    version: str, is_refused: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "etcd"
    program.write_text(f"#!/bin/sh\necho etcd Version: {version}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert bool(etcd_problem()) == is_refused


@pytest.mark.parametrize("measured", [Model(0.05, 4), Model(1.3, 4), Model(1, 0.2), Model(1, 5)])
def test_a_model_rejects_delays_that_are_far_from_the_requested_ones(measured: Model) -> None:
    requested = Model(round_trip_ms=1, sync_ms=4)
    requested.check(Model(1.1, 3.9))
    with pytest.raises(ModelError, match=f"{measured}.* from the requested ones .1 ms round trip, 4 ms sync"):
        requested.check(measured)


def test_a_modelled_row_fails_without_a_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ModelError, match="needs a C compiler"):
        MEASUREMENTS["lock-modelled"].run(1, is_quick=True)


@pytest.mark.slow
def test_nothing_is_measured_without_the_privileges_for_a_model(tmp_path: Path) -> None:
    unprivileged = ["setpriv", "--bounding-set=-sys_admin,-net_admin"] if os.geteuid() == 0 else []
    command = [*unprivileged, sys.executable, "-m", "benchmarks", "--sync-ms", "4", "--out", str(tmp_path), "lock"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (1, "")
    assert "Nothing was measured: the model needs root" in result.stderr


def test_the_rate_of_a_contended_lock_omits_the_time_in_which_its_last_waiter_sleeps() -> None:
    assert loads.rate_and_longest_wait([[(0, 1, 2), (2, 3, 4)], [(1, 9, 10)]]) == [0.5, 8]
    with pytest.raises(RuntimeError, match="at the same time"):
        loads.rate_and_longest_wait([[(0, 1, 3)], [(0, 2, 4)]])


def test_hand_overs_are_not_timed_if_the_lock_had_two_holders() -> None:
    assert loads.hand_over_times([(0, 1), (6, 7), (3, 4)]) == [2, 2]
    with pytest.raises(RuntimeError, match="at the same time"):
        loads.hand_over_times([(0, 2), (1, 3)])


def lock_twice_and_count_delayed_packets() -> tuple[int, int]:
    os.fsync(os.pipe()[0])  # this would fail if the kernel handled it instead of the model
    with Stage(is_modelled=True) as stage:
        (client,) = stage.workers(CoordlibServers(stage).connect)
        return len(client.call(loads.hold_in_turns, 2)), psutil.net_io_counters(pernic=True)["wire"].packets_sent


@pytest.mark.slow
@pytest.mark.skipif(os.environ.get("REQUIRE_FAULTS") != "1", reason="the model needs root; set REQUIRE_FAULTS=1")
def test_a_cluster_forms_and_grants_a_lock_under_a_model() -> None:
    (locks_held, packets), _ = STANDARD.call(lock_twice_and_count_delayed_packets, tolerance=math.inf)
    assert locks_held == 2
    assert packets > 0


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")
def test_both_sides_place_orders_for_a_popular_row() -> None:
    ([figures],) = replace(MEASUREMENTS["locked-row"], model=None).run(1, is_quick=True).rounds.values()
    assert min(figures) > 0


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")
def test_an_order_by_hand_commits_both_of_its_rows() -> None:
    with servers(count=1) as etcd, Stage() as stage:
        dsn = stage.start_postgresql()
        create_accounts(dsn)
        address = CoordlibServers(stage).address
        (callee,) = stage.workers(partial(Callee, address, dsn, is_atomic=False))
        port = callee.call(Callee.port)
        (caller,) = stage.workers(partial(CallerByHand, address, dsn, etcd.servers[0].address, port))
        for _ in range(2):
            caller.call(CallerByHand.one_row, 0)
        with psycopg.connect(dsn) as connection:
            assert connection.execute("SELECT balance FROM accounts WHERE balance > 0").fetchall() == [(2,), (2,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "start", [locks.start_redis, locks.start_replicated_redis, locks.start_postgresql, locks.start_zookeeper]
)
def test_two_processes_take_turns_with_the_lock_of_a_peer(start: Callable[[Stage], Callable[[], object]]) -> None:
    with Stage() as stage:
        try:
            connect = start(stage)
        except ServerMissing as error:
            (pytest.fail if IS_REQUIRED else pytest.skip)(str(error))
        workers = stage.workers(connect, connect)
        assert workers[0].call(loads.in_loop, "lock", 0)
        for worker in workers:
            worker.begin(loads.hold_in_turns, 3)
        assert loads.hand_over_times(span for worker in workers for span in worker.answer())


def test_every_row_fits_into_100_columns_and_is_in_the_plot(tmp_path: Path) -> None:
    rows = Record([Report("", {key: [[12_345, 1000], [12_345, 1001]] for key in KEYS})]).rows()
    assert len(rows) == len(set(KEYS))
    assert max(len(str(row)) for row in rows) <= 100
    write_plot(rows, tmp_path / "bench.svg")
    words = "".join(ElementTree.parse(tmp_path / "bench.svg").getroot().itertext())
    assert [row for row in rows if f"{row.title} ({row.peer}" not in words] == []


@pytest.mark.slow
def test_a_quick_run_prints_its_rows_and_leaves_only_its_results(tmp_path: Path) -> None:
    options = ["--quick", "--dir", str(tmp_path), "--out", str(tmp_path), "control"]
    out = subprocess.check_output([sys.executable, "-m", "benchmarks", *options], cwd=ROOT, text=True)
    (row,) = Record.read(tmp_path / "bench.json").rows()
    assert str(row) in out.splitlines()
    assert sorted(os.listdir(tmp_path)) == ["bench.json", "bench.svg"]


@pytest.mark.slow
def test_the_operations_work_in_etcd() -> None:
    # Use a single server. With three, a stall of the host could cause an election and fail a call.
    with servers(count=1) as etcd, Stage() as stage:
        address = etcd.servers[0].address
        connect = partial(Etcd, address)
        client, in_asyncio, watcher = stage.workers(
            connect, partial(AsyncEtcd.open, address), partial(loads.Watcher, connect)
        )
        client.call(loads.put_times, 1)
        assert watcher.call(loads.Watcher.delays, 1)
        watcher.kill()  # the values written from here on are not timestamps
        for operation in ("put", "get", "mint", "lock"):
            assert client.call(loads.in_threads, operation, 1, 0)
        assert client.call(loads.lock_around_work, 0)
        (other,) = stage.workers(connect)
        assert client.call(loads.hold_in_turns, 1) < other.call(loads.hold_in_turns, 1)
        assert in_asyncio.call(loads.paced, "locked_put", 0)
