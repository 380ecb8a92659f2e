"""The course of the demo: start three applications, kill the leader, restart it, replace a lost disk, and prove the guarantees.

The results come from the applications' own records, not from coordlib's counters. Only the displayed roles
and indexes come from the members.
"""

from __future__ import annotations

import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, Final, TextIO

from coordlib.api.cluster.cluster import Cluster
from coordlib.config import ClientSettings
from coordlib.errors import StartError
from coordlib.monitoring.health import headline_of
from coordlib.monitoring.observer import Observer
from coordlib.sharding import shard_of
from coordlib.testing.etcd import EtcdCluster
from coordlib.testing.ports import free_endpoints
from coordlib.wire.keys import generate_secret
from examples.demo import records
from examples.demo.deposits import make_deposits
from examples.demo.hosts import kill_member, member_pids, stored_maps
from examples.demo.placing import SERVICES, Orders
from examples.demo.processes import Application
from examples.demo.stores import Store, open_store
from examples.demo.view import View

__all__ = ["open_view", "run"]

NAMES: Final = ["orders-1", "orders-2", "orders-3"]
CLUSTER: Final = "demo"
SESSION_TTL_SECONDS: Final = 3.0
ETCD_SESSION_TTL_SECONDS: Final = 8.0  # a change of the leader takes longer
START_SECONDS: Final = 20.0
RECOVER_SECONDS: Final = 15.0
SPREAD_SECONDS: Final = 12.0
LEAVE_SECONDS: Final = 6.0
READ_SECONDS: Final = 20.0
REFRESH_SECONDS: Final = 0.2
STARTS_MAX: Final = 3
FINDINGS_SHOWN_MAX: Final = 5


class _Terminated(KeyboardInterrupt):
    """A signal other than Ctrl-C. It needs the same clean-up."""


def _terminate(_signal: int, _frame: FrameType | None) -> None:
    raise _Terminated


def open_view(names: list[str], *, is_plain: bool = False, out: TextIO | None = None) -> View:
    """Return the best view that the output allows."""
    out = out or sys.stdout
    if not is_plain and out.isatty() and os.environ.get("TERM") != "dumb":
        if find_spec("rich"):
            from examples.demo.screen import Screen

            return Screen(names, out)
        print("For colours and a live curve: pip install 'coordlib[rich]'", file=out)
    return View(names, out)


def run(
    *,
    seconds: float,
    is_plain: bool,
    sabotage: str,
    database: str = "",
    has_etcd: bool = False,
    shards: int = 1,
) -> int:
    """
    Run the demo. Return 0 if every proof holds, else 1.

    Args:
        seconds: Time for the applications' work. Starting, recovering and proving take longer.
        database: The kind of the services' stores: one of `stores.KINDS`, or "" for a journal.

    Raises:
        ServerMissing: This database is not installed.
        CoordError: The demo could not run.
    """
    view = open_view(NAMES, is_plain=is_plain)
    previous = {number: signal.signal(number, _terminate) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        with _Demo(view, sabotage, database, shards) as demo:
            if has_etcd:
                demo.open_etcd()
            demo.open()
            return demo.run(seconds)
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


class _Demo:
    """The directory, the applications and the observer. All are removed at the end of the `with` block."""

    def __init__(self, view: View, sabotage: str, database: str, shards: int) -> None:
        self._shards = shards
        self._view = view
        self._sabotage = sabotage
        self._database = database
        self._etcd: EtcdCluster | None = None
        self._session_ttl = SESSION_TTL_SECONDS
        self._stores: dict[str, Store] = {}
        self._secret = generate_secret(os.urandom)
        self._endpoints: dict[str, str] = {}
        self._applications: dict[str, Application] = {}
        self._observer: Observer | None = None
        self._directory = Path()
        self._line_counts: dict[Path, tuple[int, int]] = {}
        self._rate_at = (time.monotonic(), 0, 0)
        self._rates = (0.0, 0.0)
        self._last_index = 0  # last index of the leader's log at the last call of _leader

    def __enter__(self) -> _Demo:
        self._directory = Path(tempfile.mkdtemp(prefix="coordlib-demo-"))
        self._journal = os.open(self._directory / "locks.log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # Ignore a second Ctrl-C, or it would leave processes behind. This takes at most a few seconds.
        numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        previous = {number: signal.signal(number, signal.SIG_IGN) for number in numbers}
        try:
            self._end_applications()
            for store in self._stores.values():
                store.close()
            if self._etcd is not None:
                self._etcd.close()
        finally:
            os.close(self._journal)
            shutil.rmtree(self._directory, ignore_errors=True)
            for number, handler in previous.items():
                signal.signal(number, handler)

    def _end_applications(self, timeout_seconds: float = 3.0) -> list[str]:
        """Stop all applications at once. Return the names of those that had to be killed, or have left their member."""
        observer, self._observer = self._observer, None
        if observer is not None:
            observer.close()
        applications, self._applications = self._applications, {}
        for application in applications.values():
            application.end_input()
        deadline = time.monotonic() + timeout_seconds
        left_over = []
        for name, application in applications.items():
            has_stopped = application.close(max(0.0, deadline - time.monotonic()))
            if not has_stopped or member_pids(self._directory / name):
                left_over.append(name)
            kill_member(self._directory / name)
        return left_over

    # -- opening -------------------------------------------------------------------------------------------

    def open_etcd(self) -> None:
        self._etcd, self._session_ttl = EtcdCluster(directory=str(self._directory)), ETCD_SESSION_TTL_SECONDS
        self._etcd.start()
        self._view.event(f"three etcd servers keep the log, and the members have no disks: {self._etcd.url}")

    def open(self) -> None:
        """Start all three applications. Try again with other ports if another process has taken one."""
        view = self._view
        if self._sabotage:
            view.event(f"SABOTAGE ({self._sabotage}): the proofs at the end must fail", is_bad=True)
        # First, so that a missing database is reported at once.
        for name in SERVICES:
            store = self._stores[name] = open_store(self._database, self._directory / "placing" / name)
            if store.server is not None:
                view.event(
                    f"the {store.label} of {name}: process {store.server.pid} in {store.server.directory}"
                )
        for attempt in range(1, STARTS_MAX + 1):
            self._endpoints = free_endpoints(NAMES, self._shards)
            begun = time.monotonic()
            try:
                for name in NAMES:
                    self._launch(name)
                for name in NAMES:
                    self._applications[name].expect("open", START_SECONDS)
            except StartError as error:
                if attempt == STARTS_MAX or "is taken" not in str(error):
                    raise
                self._end_applications()
                for name in NAMES:
                    shutil.rmtree(self._directory / name, ignore_errors=True)
                continue
            seconds = time.monotonic() - begun
            for name in NAMES:
                self._show_member(name)
            view.event(
                f"three applications, each with a member, are open after {seconds:.2f} s "
                "(encrypted, authenticated, durable)",
                is_good=True,
            )
            break
        settings = ClientSettings(
            cluster=CLUSTER,
            endpoints=tuple(self._endpoints.values()),
            secrets=(self._secret,),
            name="demo-observer",
        )
        self._observer = Observer(*(settings.for_shard(index, self._shards) for index in range(self._shards)))
        self._observer.driver.start()

    def _launch(self, name: str) -> Application:
        environment = {
            "COORDLIB_CLUSTER": CLUSTER,
            "COORDLIB_NODE": name,
            "COORDLIB_MEMBERS": ",".join(f"{node}={endpoint}" for node, endpoint in self._endpoints.items()),
            "COORDLIB_SECRET": self._secret,
            "COORDLIB_DATA_DIR": str(self._directory / name),
            "COORDLIB_SESSION_TTL": str(self._session_ttl),
            "COORDLIB_START_TIMEOUT": str(START_SECONDS),
            "COORDLIB_SHARDS": str(self._shards),
            "ORDERS_RECORDS": str(self._directory),
        }
        if self._etcd is not None:
            environment.update(
                COORDLIB_LOG=self._etcd.url, COORDLIB_DATA_DIR="", TMPDIR=str(self._directory / name)
            )
        if self._sabotage and name == NAMES[-1]:
            environment["ORDERS_SABOTAGE"] = self._sabotage
        application = Application(name, environment, self._directory / f"{name}.log")
        self._applications[name] = application
        self._view.event(f"{name}: process {application.pid}, an application")
        return application

    def _show_member(self, name: str) -> None:
        pids = " ".join(map(str, member_pids(self._directory / name)))
        self._view.event(f"{name} has started its member at {self._endpoints[name]}: process {pids}")

    # -- watching ------------------------------------------------------------------------------------------

    def _statuses(self) -> dict[str, dict[str, Any]]:
        """Of the shard that has the orders: their writes make the curve."""
        assert self._observer is not None
        return self._observer.shards[shard_of("orders", self._shards)].driver.ask_status(0.5)

    def _await_spread(self) -> None:
        """With shards, wait until each living member leads its share."""
        assert self._observer is not None
        deadline = time.monotonic() + SPREAD_SECONDS
        while self._shards > 1:
            surveys = self._observer.surveys()
            shares = [[survey.leader for survey in surveys].count(name) for name in self._applications]
            is_even = sum(shares) == self._shards and max(shares) - min(shares) <= 1
            if (
                is_even or time.monotonic() > deadline
            ):  # on a busy machine, a member that stalls lets others lead
                text = f"the leaders are {'spread' if is_even else 'not spread yet'}: {headline_of(surveys)}"
                self._view.event(text, is_good=is_even)
                return
            self._watch(REFRESH_SECONDS)

    def _count_lines(self, path: Path, word: bytes = b"") -> int:
        """Return the number of lines of a file that begin with `word`. Reads only new data, and adds writes to the curve."""
        offset, count = self._line_counts.get(path, (0, 0))
        try:
            with open(path, "rb") as file:
                file.seek(offset)
                data = file.read()
        except FileNotFoundError:
            return 0
        data = data[: data.rfind(b"\n") + 1]
        if path.match("acks-*.log"):
            self._view.curve.add_writes(int(line.split()[0]) for line in data.splitlines())
        count += (b"\n" + data).count(b"\n" + word) - (0 if word else 1)
        self._line_counts[path] = (offset + len(data), count)
        return count

    def _counts(self) -> str:
        locks = self._count_lines(self._directory / "locks.log", b"enter")
        acks = sum(self._count_lines(path) for path in self._directory.glob("acks-*.log"))
        then, locks_then, acks_then = self._rate_at
        now = time.monotonic()
        if now - then >= 0.9:
            self._rates = ((locks - locks_then) / (now - then), (acks - acks_then) / (now - then))
            self._rate_at = (now, locks, acks)
        return (
            f"locks granted {locks:,} ({self._rates[0]:.0f}/s), "
            f"acknowledged writes {acks:,} ({self._rates[1]:.0f}/s)"
        )

    def _show(self) -> dict[str, dict[str, Any]]:
        statuses = self._statuses()
        self._view.status(statuses, self._counts())
        for name, application in self._applications.items():
            if application.has_ended:
                raise StartError(f"{name} has ended unexpectedly:{application.log_end()}")
        return statuses

    def _watch(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self._show()
            time.sleep(min(REFRESH_SECONDS, max(0.0, left)))

    def _leader(self) -> str:
        deadline = time.monotonic() + RECOVER_SECONDS
        while time.monotonic() < deadline:
            statuses = self._statuses()
            leaders = [(s["term"], name) for name, s in statuses.items() if s.get("role") == "leader"]
            if leaders:
                leader = max(leaders)[1]
                self._last_index = statuses[leader]["last_index"]
                return leader
            time.sleep(0.05)
        raise StartError(f"no leader within {RECOVER_SECONDS:g} s")

    def _acknowledged(self) -> records.Acknowledged:
        files = {}
        for path in sorted(self._directory.glob("acks-*.log")):
            with open(path, encoding="utf-8") as file:
                files[path.name] = file.readlines()
        return records.parse_acknowledged(files)

    # -- the course ----------------------------------------------------------------------------------------

    def run(self, seconds: float) -> int:
        view = self._view
        self._watch(seconds / 3)
        self._await_spread()
        victim = self._leader()
        died_at = self._last_index
        killed_ns = time.monotonic_ns()
        view.event(
            f"kill -9 {self._kill(victim)}: {victim}, the leader, is dead: application and member",
            is_bad=True,
        )
        gap_ms = self._await_writes(killed_ns)
        leader = self._leader()
        view.event(
            f"{leader} leads: writes continue, after {gap_ms:.0f} ms without an acknowledged write",
            is_good=True,
        )
        self._watch(max(seconds / 3, SESSION_TTL_SECONDS / 2))
        self._await_spread()
        self._restart(victim, died_at)
        self._watch(seconds / 6)
        if self._etcd is not None:
            self._kill_etcd_leader(self._etcd)
        else:
            self._replace(next(name for name in NAMES if name not in (victim, leader)))
        self._watch(seconds / 6)
        self._await_spread()
        return self._prove(gap_ms)

    def _kill(self, name: str) -> str:
        """Kill an application and its member, as when their host fails. Return their process ids."""
        application = self._applications[name]
        pids = [application.pid, *member_pids(self._directory / name)]
        self._view.curve.add_kill(time.monotonic_ns())
        # The line must follow the last work of the process, and precede its end, which frees its locks at once.
        application.pause()
        os.write(self._journal, f"killed {time.monotonic_ns()} {application.pid}\n".encode())
        application.kill()
        kill_member(self._directory / name)
        del self._applications[name]
        return " ".join(map(str, pids))

    def _kill_etcd_leader(self, etcd: EtcdCluster) -> None:
        server, killed_ns = etcd.leader(), time.monotonic_ns()
        self._view.event(f"kill -9 {server.pid}: etcd's own leader is dead", is_bad=True)
        self._view.curve.add_kill(killed_ns)
        server.kill()
        self._view.event(
            f"two etcd servers are left: writes continue after {self._await_writes(killed_ns):.0f} ms",
            is_good=True,
        )

    def _replace(self, name: str) -> None:
        """Destroy a member with its disk, and bring it back as an operator would."""
        view = self._view
        pids = self._kill(name)
        shutil.rmtree(self._directory / name)
        view.event(f"kill -9 {pids}, rm -r: {name} is dead, and its disk is gone", is_bad=True)
        begun = time.monotonic()
        with Cluster.connect(list(self._endpoints.values()), cluster=CLUSTER, secret=self._secret) as client:
            client.members.replace(name, timeout=RECOVER_SECONDS)
            view.event(f"coordlib members replace {name}: the cluster has given up the old disk")
            self._launch(name).expect("open", START_SECONDS)
            self._show_member(name)
            client.members.wait(timeout=RECOVER_SECONDS)
        view.event(
            f"{name} has copied everything to an empty directory, and votes again after {time.monotonic() - begun:.2f} s",
            is_good=True,
        )

    def _await_writes(self, killed_ns: int) -> float:
        """Return the longest time around the kill without an acknowledged write, in ms."""
        before = sum(self._count_lines(path) for path in self._directory.glob("acks-*.log"))
        deadline = time.monotonic() + RECOVER_SECONDS
        while time.monotonic() < deadline:
            self._show()
            # The first replies may be from before the leader's death. Many recent ones show that writes continue.
            after_ns = [t for t in self._acknowledged().times_ns if t > killed_ns]
            now_ns = time.monotonic_ns()
            if (
                len(after_ns) > 20
                and now_ns - killed_ns > 500_000_000
                and now_ns - after_ns[-1] < 200_000_000
            ):
                times_ns = self._acknowledged().times_ns
                start_ns = max((t for t in times_ns if t <= killed_ns), default=killed_ns)
                return records.longest_gap_ns(times_ns, start_ns, times_ns[-1]) / 1e6
            time.sleep(0.05)
        raise StartError(
            f"no acknowledged write within {RECOVER_SECONDS:g} s after the leader's death ({before} before)"
        )

    def _restart(self, victim: str, died_at: int) -> None:
        view = self._view
        newest = max((s.get("commit_index", 0) for s in self._statuses().values()), default=0)
        begun = time.monotonic()
        application = self._launch(victim)
        deadline = begun + RECOVER_SECONDS
        while time.monotonic() < deadline:
            if self._show().get(victim, {}).get("applied_index", -1) >= newest:
                break
            time.sleep(0.02)
        else:
            raise StartError(
                f"{victim} did not catch up within {RECOVER_SECONDS:g} s:{application.log_end()}"
            )
        application.expect("open", START_SECONDS)
        self._show_member(victim)
        source = "etcd" if self._etcd else f"its own disk, which ends near index {died_at:,}"
        view.event(
            f"{victim} has restarted from {source}, and caught up with index "
            f"{newest:,} in {time.monotonic() - begun:.2f} s",
            is_good=True,
        )

    def _prove(self, gap_ms: float) -> int:
        view = self._view
        for application in self._applications.values():
            application.send("stop")
        for application in self._applications.values():
            application.expect("stopped", READ_SECONDS)
        acknowledged = self._acknowledged()
        with open(self._directory / "locks.log", encoding="utf-8") as file:
            exclusion = records.prove_exclusion(file)
        self._await_convergence()
        if self._etcd is not None:
            writes, counters = self._read_members(acknowledged, exclusion)
        self._show()
        view.event("the work has stopped. The proofs follow, from records that coordlib did not write")
        # Skip the orders if another guarantee is broken on purpose.
        orders = self._place_orders() if self._sabotage in ("", "order") else []
        has_streams = not self._sabotage and self._etcd is None
        deposits = make_deposits(view, self._client_environment(), self._directory) if has_streams else []
        left_over = self._end_applications(LEAVE_SECONDS)
        if self._etcd is None:
            writes = self._read_disks(["orders"])
            counters = self._read_disks(
                [f"sold-{{{lock}}}" for lock in (*exclusion.done, *exclusion.unknown)]
            )

        findings = [
            (
                "no lock had two holders at once",
                f"{exclusion.entered:,} holders, one after the other, with rising tokens",
                exclusion.violations,
            ),
            (
                "no update under a lock was lost",
                f"{sum(exclusion.done.values()):,} acknowledged, all counted",
                records.prove_counters(exclusion, counters),
            ),
            (
                "every acknowledged write is on all three members",
                f"{len(acknowledged.values):,} writes",
                acknowledged.violations + records.prove_writes(acknowledged.values, writes),
            ),
            (
                "all applications and their members stopped by themselves",
                f"{len(NAMES) * (1 + self._shards)} processes",
                [f"{name} had to be killed" for name in left_over],
            ),
        ]
        findings[-1:-1] = orders + deposits
        view.line()
        view.show_curve()
        view.line(f"longest gap without an acknowledged write after kill -9 of the leader: {gap_ms:.0f} ms")
        if exclusion.handovers_ns:
            waits = [wait / 1e9 for _, wait in exclusion.handovers_ns]
            view.line(
                f"locks whose holder was killed: {len(waits)}, granted again after {statistics.median(waits):.2f} s "
                f"(a member saw its process end; if a whole machine fails, it takes the session TTL, {self._session_ttl:g} s)"
            )
        for claim, figures, violations in findings:
            if not violations:
                view.line(f"proved: {claim} ({figures})")
                continue
            view.line(f"FAILED: {claim}: {len(violations):,} violations")
            for violation in violations[:FINDINGS_SHOWN_MAX]:
                view.line(f"    {violation}")
            if len(violations) > FINDINGS_SHOWN_MAX:
                view.line(f"    ... and {len(violations) - FINDINGS_SHOWN_MAX:,} more")
        return 1 if any(violations for _, _, violations in findings) else 0

    def _client_environment(self) -> dict[str, str]:
        return {
            "COORDLIB_CLUSTER": CLUSTER,
            "COORDLIB_ENDPOINTS": ",".join(self._endpoints.values()),
            "COORDLIB_SECRET": self._secret,
            "COORDLIB_SESSION_TTL": str(SESSION_TTL_SECONDS),
        }

    def _place_orders(self) -> list[tuple[str, str, list[str]]]:
        """Run the transactions in the same cluster. Return a claim, its figures and its violations for each proof."""
        environment = self._client_environment()
        if self._sabotage:
            environment["ORDERS_SABOTAGE"] = self._sabotage
        directory = self._directory / "placing"
        directory.mkdir()
        with Orders(self._view, environment, directory, self._stores, self._read_orders) as desk:
            desk.open()
            databases = ", and their databases" if self._database else ""
            return [
                (
                    "no order over two services is half done",
                    f"the desk was killed before the decision, all processes after it{databases}",
                    desk.place_and_kill_before_the_decision() + desk.place_and_kill_after_the_decision(),
                ),
                (
                    "no order that SQLite decides is half done",
                    "once its process was killed before the decision, once not",
                    desk.place_with_last_resource(),
                ),
            ]

    def _read_orders(self, orders: list[str]) -> dict[str, str]:
        """Return the content of the map "orders" for these keys, as the leader's application reads it."""
        names, found = self._directory / "orders.txt", self._directory / "orders.found"
        names.write_text("".join(f"orders {order}\n" for order in orders), "utf-8")
        application = self._applications[self._leader()]
        application.send(f"read {names} {found}")
        application.expect("read", READ_SECONDS)
        lines = found.read_text("utf-8").splitlines()
        return {key: value for _, key, value in (line.split() for line in lines)}

    def _await_convergence(self) -> None:
        """Wait until all three members have applied the same entries. After the timeout, the proofs show the difference."""
        deadline = time.monotonic() + RECOVER_SECONDS
        while time.monotonic() < deadline:
            statuses = self._show()
            indexes = {s.get("applied_index") for s in statuses.values()}
            indexes |= {s.get("commit_index") for s in statuses.values()}
            if len(statuses) == len(NAMES) and len(indexes) == 1:
                return
            time.sleep(0.05)

    def _read_disks(self, maps: list[str]) -> dict[str, dict[str, str]]:
        stored = {name: stored_maps(self._directory / name, CLUSTER, name, maps) for name in NAMES}
        return {name: {key: str(value) for key, value in items.items()} for name, items in stored.items()}

    def _read_members(
        self, acknowledged: records.Acknowledged, exclusion: records.Exclusion
    ) -> tuple[dict[str, dict[str, str]], dict[str, dict[str, str]]]:
        """Return the orders and the counters, as each application reads them from its member."""
        names_path = self._directory / "keys.txt"
        locks = sorted({*exclusion.done, *exclusion.unknown})
        with open(names_path, "w", encoding="utf-8") as names:
            names.writelines(f"orders {key}\n" for key in acknowledged.values)
            names.writelines(f"sold-{{{lock}}} {lock}\n" for lock in locks)
        for name, application in self._applications.items():
            application.send(f"read {names_path} {self._directory / name}.found")
        found: dict[str, dict[str, dict[str, str]]] = {"orders": {}, "sold": {}}
        for name, application in self._applications.items():
            application.expect("read", READ_SECONDS)
            for of_map in found.values():
                of_map[name] = {}
            with open(self._directory / f"{name}.found", encoding="utf-8") as file:
                for line in file:
                    map_name, key, value = line.split()
                    found[map_name.partition("-")[0]][name][key] = value
        return found["orders"], found["sold"]
