"""Check that the benchmarks run and that the docs show the recorded results. No test asserts a speed."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import psycopg
import pytest

from benchmarks import loads, locks
from benchmarks.clients import AsyncEtcd, Etcd
from benchmarks.measurements import LOCK_PEERS, MEASUREMENTS, Measurement
from benchmarks.popular import Callee, CallerByHand
from benchmarks.report import PAGES, RECORD, ROOT, Report, Row
from benchmarks.stage import CoordlibServers, Stage
from benchmarks.transfers import create_accounts
from coordlib.testing.databases import ServerMissing
from tests.support.database_servers import IS_REQUIRED
from tests.support.etcd import servers

TITLES = [title for measurement in MEASUREMENTS.values() for title in measurement.titles]


@pytest.mark.parametrize("name", PAGES)
def test_a_page_shows_the_recorded_figures(name: str) -> None:
    page = (ROOT / name).read_text("utf-8")
    assert "<!-- measured: " in page
    assert Report.read(RECORD).fill(page) == page


def test_every_measurement_has_recorded_figures() -> None:
    """Publishing only some measurements removes the figures that were measured on another day."""
    assert Report.read(RECORD).missing() == []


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
    assert [row.verdict for row in report.rows()] == [verdict, "tie"]


def test_the_sides_warm_up_and_then_take_turns() -> None:
    calls = []

    def side(number: int) -> Callable[[float], list[float]]:
        def one_round(_: float) -> list[float]:
            calls.append(number)
            return [number, 10 * number]

        return one_round

    rounds = Measurement(["a", "b"], lambda _: [side(1), side(2)]).run(2, is_quick=False)
    assert calls == [1, 2, 1, 2, 2, 1]
    assert rounds == {"a": [[1, 2], [1, 2]], "b": [[10, 20], [10, 20]]}


def test_published_figures_are_the_median_and_the_range_of_the_runs() -> None:
    runs = [Report("", {"Put": [[0.1, 2], [middle, 2], [99, 2]]}) for middle in (3, 8, 4)]
    page = Report.summarising(runs).fill("<!-- measured: table --><!-- end -->")
    assert "| Put | 4 s (3 to 8) | etcd | 2 s | 2.00 (1.50 to 4.00) | worse |" in page


def test_a_range_shows_both_units_if_they_differ() -> None:
    report = Report("", {"Put": [[ours, 2] for ours in (0.074, 0.09, 0.12)]})
    assert "| Put | 90 ms (74 ms to 0.12 s) |" in report.fill("<!-- measured: table --><!-- end -->")


def test_the_small_tables_have_one_figure_in_a_cell() -> None:
    rounds = {}
    for name, ours in (("lock-redis", 2), ("lock-zookeeper", 4)):
        for scale, title in enumerate(LOCK_PEERS[name].titles, 1):
            rounds[title] = [[scale * ours, scale * theirs] for theirs in (5.0, 6.0, 9.0)]
    page = Report("", rounds).fill("<!-- measured: summary --><!-- end --><!-- measured: locks --><!-- end -->")
    assert [line for line in page.splitlines() if " s |" in line] == [
        "| Lock and unlock | 2 s | Redis | 6 s |",
        "| Longest wait of 4 processes sharing a lock | 6 s | Redis | 18 s |",
        "| coordlib | 3 s | 6/s | 9 s |",
        "| Redis | 6 s | 12/s | 18 s |",
        "| ZooKeeper | 6 s | 12/s | 18 s |",
    ]


def test_the_rate_of_a_contended_lock_omits_the_time_in_which_its_last_waiter_sleeps() -> None:
    assert loads.rate_and_longest_wait([[(0, 1, 2), (2, 3, 4)], [(1, 9, 10)]]) == [0.5, 8]
    with pytest.raises(RuntimeError, match="at the same time"):
        loads.rate_and_longest_wait([[(0, 1, 3)], [(0, 2, 4)]])


def test_hand_overs_are_not_timed_if_the_lock_had_two_holders() -> None:
    assert loads.hand_over_times([(0, 1), (6, 7), (3, 4)]) == [2, 2]
    with pytest.raises(RuntimeError, match="at the same time"):
        loads.hand_over_times([(0, 2), (1, 3)])


@pytest.mark.slow
def test_a_cluster_forms_and_grants_a_lock_behind_the_relay() -> None:
    with Stage() as stage:
        stage.add_latency()
        (client,) = stage.workers(CoordlibServers(stage).connect)
        assert len(client.call(loads.hold_in_turns, 2)) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")
def test_both_sides_place_orders_for_a_popular_row() -> None:
    ([figures],) = MEASUREMENTS["locked-row"].run(1, is_quick=True).values()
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
    report = Report("", {title: [[12_345, 1000], [12_345, 1001]] for title in TITLES})
    assert len(report.rows()) == len(report.rounds)
    assert max(len(str(row)) for row in report.rows()) <= 100
    report.write(tmp_path / "bench.json")
    words = "".join(ElementTree.parse(tmp_path / "bench.svg").getroot().itertext())
    assert [row for row in report.rows() if f"{row.title} ({row.peer})" not in words] == []


@pytest.mark.slow
def test_a_quick_run_prints_its_rows_and_leaves_only_its_results(tmp_path: Path) -> None:
    options = ["--quick", "--dir", str(tmp_path), "--out", str(tmp_path), "control"]
    out = subprocess.check_output([sys.executable, "-m", "benchmarks", *options], cwd=ROOT, text=True)
    (row,) = Report.read(tmp_path / "bench.json").rows()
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
        (other,) = stage.workers(connect)
        assert client.call(loads.hold_in_turns, 1) < other.call(loads.hold_in_turns, 1)
        assert in_asyncio.call(loads.paced, "locked_put", 0)
