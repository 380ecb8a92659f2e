"""Check that the benchmarks run and that the docs show the recorded results. No test asserts a speed."""

from __future__ import annotations

import math
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import psutil
import psycopg
import pytest

import coordlib
from benchmarks import __main__ as program
from benchmarks import loads, locks, measurements, report
from benchmarks.clients import AsyncEtcd, Etcd
from benchmarks.features import Caller, Steps, maps, recipes
from benchmarks.features.maps import CoordlibMaps
from benchmarks.features.orders import Order
from benchmarks.measurements import Measurement, Section
from benchmarks.model import STANDARD, Model, ModelError
from benchmarks.popular import Callee, CallerByHand
from benchmarks.report import CONTROL, PAGES, RECORD, ROOT, SUMMARY, Record, Row, Table
from benchmarks.sections import SECTIONS
from benchmarks.servers import etcd_problem
from benchmarks.stage import CoordlibServers, Stage
from benchmarks.transfers import create_accounts
from coordlib.testing.databases import ServerMissing
from tests.support.database_servers import IS_REQUIRED
from tests.support.etcd import servers

ROWS = [
    (name, title, each.peer)
    for name, section in SECTIONS.items()
    for each in section.measurements
    for title in each.titles
]


def record_of(*rows: Row, control: Row | None = None) -> Record:
    return Record("", {"maps": Table(rows), CONTROL: Table([control] if control else [])})


def table_of(*rows: Row) -> str:
    return record_of(*rows).fill("<!-- measured: maps --><!-- end -->")


def only(name: str, pattern: str) -> Section:
    return SECTIONS[name].matching(re.compile(pattern))


@pytest.mark.parametrize("name", PAGES)
def test_a_page_shows_the_recorded_figures(name: str) -> None:
    page = (ROOT / name).read_text("utf-8")
    assert "<!-- measured: " in page
    assert Record.read(RECORD).fill(page) == page


def test_every_row_has_recorded_figures() -> None:
    tables = Record.read(RECORD).tables
    assert [(name, row.title, row.peer) for name, table in tables.items() for row in table.rows] == ROWS


def test_the_page_shows_each_section_once() -> None:
    blocks = re.findall(r"<!-- measured: (.+) -->", (ROOT / PAGES[0]).read_text("utf-8"))
    assert sorted(" ".join(blocks).split()) == sorted([*SECTIONS, "conditions", "failover"])


def test_no_row_is_measured_twice_and_the_summary_names_only_measured_rows() -> None:
    """A row that the summary lacks would fail a publishing run at its very end."""
    assert len(set(ROWS)) == len(ROWS)
    wanted = {(name + suffix, title, peer) for name, title, peer in SUMMARY for suffix in ("", "-modelled")}
    assert wanted <= set(ROWS)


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
    assert Row("Put", unit, "etcd", [[figure, 2] for figure in ours]).verdict(noise=1) == verdict


@pytest.mark.parametrize(("ours", "verdict"), [(0.9, "better"), (0.96, "tie"), (1.04, "tie"), (1.1, "worse")])
def test_a_difference_within_the_noise_of_the_control_row_is_a_tie(ours: float, verdict: str) -> None:
    control = Row("Control", "s", "coordlib", [[1.01, 1], [1.05, 1]])
    record = record_of(Row("Put", "s", "etcd", [[ours, 1], [ours, 1]]), control=control)
    assert record.text("maps").endswith(f" {verdict}")
    assert ("≈" in record.fill("<!-- measured: maps --><!-- end -->")) == (verdict == "tie")


def test_the_variants_of_a_row_share_a_line_of_the_page() -> None:
    plain = Table([Row("Put, threads", "s", "etcd", [[2, 1]]), Row("Put, asyncio", "s", "etcd", [[3, 1]])])
    rows = [Row("Put, threads", "s", "etcd", [[8, 2]]), Row("Get", "s", "Redis", [[5, 1]])]
    record = Record("", {"maps": plain, "maps-modelled": Table(rows, STANDARD, [STANDARD])})
    lines = record.fill("<!-- measured: maps maps-modelled --><!-- end -->").splitlines()
    assert lines[2] == "|  | peer | coordlib | ratio | asyncio | modelled | ratio |"
    assert lines[4:6] == ["| Put | etcd | 2 s | 2.00 | 3.00 | 8 s | 4.00 |", "| Get | Redis |  |  |  | 5 s | 5.00 |"]


def test_the_sides_warm_up_and_then_take_turns() -> None:
    calls = []

    def side(number: int) -> Callable[[float], list[float]]:
        def one_round(_: float) -> list[float]:
            calls.append(number)
            return [number, 10 * number]

        return one_round

    table = Section([Measurement(["a", "b"], lambda _: [side(1), side(2)])]).run(2, is_quick=False)
    assert calls == [1, 2, 1, 2, 2, 1]
    assert [row.rounds for row in table.rows] == [[[1, 2], [1, 2]], [[10, 20], [10, 20]]]


def test_rows_share_their_servers_but_not_their_other_processes() -> None:
    events: list[str] = []

    def start_servers(stage: Stage) -> None:
        events.append("servers started")
        stage.callback(events.append, "servers stopped")

    def sides(stage: Stage) -> list[loads.Side]:
        stage.shared(start_servers)
        stage.callback(events.append, "client stopped")
        return [lambda _: [1], lambda _: [1]]

    Section([Measurement(["a"], sides), Measurement(["b"], sides)]).run(1, is_quick=True)
    assert events == ["servers started", "client stopped", "client stopped", "servers stopped"]


def test_a_ratio_is_the_median_and_the_range_of_the_paired_rounds() -> None:
    row = Row("Put", "s", "etcd", [[1, 2], [3, 1], [8, 4]])  # the medians of the two sides would give 3 / 2
    assert row.cells(noise=1) == ["Put", "3 s", "etcd", "2 s", "2.00 (0.50 to 3.00)", "tie"]
    assert "| Put | 3 s | ≈2.00 |" in table_of(row)


def test_the_ratio_of_a_rate_compares_the_time_per_operation() -> None:
    assert "| Puts | 100/s | 4.00 |" in table_of(Row("Puts", "/s", "etcd", [[100, 400]]))


@pytest.mark.parametrize("argument", ["locks", "--only=Put", "--quick", "--sync-ms=4"])
def test_only_a_complete_run_may_be_published(
    argument: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--publish", argument])
    with pytest.raises(SystemExit, match="2"):
        program.main()
    assert "--publish needs a complete run" in capsys.readouterr().err


@pytest.mark.parametrize("fails", [False, True])
def test_a_run_publishes_every_row_or_nothing(fails: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(section: Section, rounds: int, *, is_quick: bool) -> Table:
        if fails and section == list(SECTIONS.values())[-1]:
            raise RuntimeError("a server has crashed")
        rows = [Row(title, "s", each.peer, [[7, 1]] * rounds) for each in section.measurements for title in each.titles]
        return Table(rows, section.model, [section.model] if section.model else [])

    copies = [tmp_path / name for name in (*PAGES, RECORD.relative_to(ROOT))]
    for copy in copies:
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / copy.relative_to(tmp_path), copy)
    before = [copy.read_text("utf-8") for copy in copies]
    monkeypatch.setattr(report, "ROOT", tmp_path)
    monkeypatch.setattr(report, "RECORD", copies[-1])
    monkeypatch.setattr(Section, "run", run)
    monkeypatch.setattr(Model, "call", lambda *_: None)
    monkeypatch.setattr(program, "etcd_problem", str)
    monkeypatch.setattr(program, "peer_versions", str)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setattr("tempfile.tempdir", None)  # so that it is restored
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--publish", "--out", str(tmp_path)])
    assert program.main() == fails
    after = [copy.read_text("utf-8") for copy in copies]
    if fails:
        assert after == before
    else:
        assert after[0].count("7.00 |") == len(ROWS)
        assert "| etcd | 7.00x | 7.00x |" in after[1]


class SaysItsName:
    def __init__(self, name: str) -> None:
        self._name = name

    async def speak(self, _: str) -> Steps:
        yield self._name


def test_a_row_fails_if_its_sides_have_different_results(monkeypatch: pytest.MonkeyPatch) -> None:
    with Stage() as stage:
        callers = [Caller(partial(SaysItsName, name), is_async=False) for name in ("ada", "eve")]
        workers = [
            SimpleNamespace(call=partial(lambda caller, method, *rest: method(caller, *rest), each)) for each in callers
        ]
        monkeypatch.setattr(stage, "workers", lambda *_: workers)
        with pytest.raises(RuntimeError, match="different results: 'ada' and 'eve'"):
            measurements.feature(lambda _: [], False, "speak", [], stage)


@pytest.mark.parametrize("kind", [None, Order])
@pytest.mark.parametrize("operation", ["put", "update"])
def test_every_overwrite_changes_its_values(operation: str, kind: type | None) -> None:
    with coordlib.local() as cluster:
        caller = Caller(partial(CoordlibMaps, cluster), is_async=False)
        caller.begin(operation, "orders", 3, kind)
        for _ in range(3):
            before = cluster.map("orders").snapshot()
            caller.time(0)
            assert before
            assert all(cluster.map("orders")[key] != value for key, value in before.items())
        caller.end()


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")
@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("ids", "one by one"),
        ("events", " 10 events|edit|batch of 1,"),
        ("services", " 2 lines|Fetch"),
        ("copies", "Eventual.*( 2 |20|10,)"),
    ],
)
def test_the_operations_work_through_threads_and_asyncio(name: str, pattern: str) -> None:
    try:
        rows = only(name, pattern).run(1, is_quick=True).rows
    except ServerMissing as error:
        (pytest.fail if IS_REQUIRED else pytest.skip)(str(error))
    assert {row.title.rpartition(", ")[2] for row in rows} == {"threads", "asyncio"}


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
        SECTIONS["locks-modelled"].run(1, is_quick=True)


@pytest.mark.slow
def test_nothing_is_measured_without_the_privileges_for_a_model(tmp_path: Path) -> None:
    unprivileged = ["setpriv", "--bounding-set=-sys_admin,-net_admin"] if os.geteuid() == 0 else []
    command = [*unprivileged, sys.executable, "-m", "benchmarks", "--sync-ms", "4", "--out", str(tmp_path), "locks"]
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
    (row,) = replace(only("orders-modelled", "and a lock"), model=None).run(1, is_quick=True).rows
    assert min(row.rounds[0]) > 0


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


@pytest.mark.slow
def test_a_quick_run_prints_its_rows_and_leaves_only_its_results(tmp_path: Path) -> None:
    options = ["--quick", "--dir", str(tmp_path), "--out", str(tmp_path), "control"]
    out = subprocess.check_output([sys.executable, "-m", "benchmarks", *options], cwd=ROOT, text=True)
    assert Record.read(tmp_path / "bench.json").text(CONTROL) in out.splitlines()
    assert os.listdir(tmp_path) == ["bench.json"]


@pytest.mark.slow
def test_the_operations_work_in_etcd() -> None:
    # Use a single server. With three, a stall of the host could cause an election and fail a call.
    with servers(count=1) as etcd, Stage() as stage:
        address = etcd.servers[0].address
        connect = partial(Etcd, address)
        client, in_asyncio = stage.workers(connect, partial(AsyncEtcd.open, address))
        for operation in ("put", "mint", "lock"):
            assert client.call(loads.in_threads, operation, 1, 0)
        assert client.call(loads.lock_around_work, 0)
        (other,) = stage.workers(connect)
        assert client.call(loads.hold_in_turns, 1) < other.call(loads.hold_in_turns, 1)
        assert in_asyncio.call(loads.paced, "put", 0)


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_the_maps_and_recipes_have_the_same_results_as_in_etcd(is_async: bool) -> None:
    operations = {
        maps.with_etcd: "put get update scan count increment watch back_up",
        recipes.with_etcd: "lock multilock semaphore read_lock election group latch once_per",
    }
    with servers(count=1) as etcd, Stage() as parent, pytest.MonkeyPatch.context() as patch:
        for module in (maps, recipes):
            patch.setattr(module, "EtcdServers", lambda _: etcd.servers[0])
        for start, names in operations.items():
            for name in names.split():
                with parent.child() as stage:
                    assert all(side(0) for side in measurements.feature(start, is_async, name, [2], stage))
