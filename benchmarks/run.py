"""`make bench`: the cost of transactions, events, shards, many locks and a large state.

Starts durable, secured members on loopback. Most limits are ratios to something simpler in the same run. Prints a
table; the last line is a JSON object. Single operations are measured by `benchmarks.peers`.

    python -m benchmarks.run [--quick] [--rounds N] [--only PART ...] [--dir PATH] [--strict]
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final

from benchmarks import events, locks, shards
from benchmarks.application import open_fleet
from benchmarks.figures import Line, Report, median, quantile, quantiles
from coordlib.testing.databases import PostgreSQLServer, ServerMissing
from coordlib.testing.etcd import EtcdCluster

__all__ = ["main"]

MIB: Final = 1024 * 1024
DOWN_SECONDS: Final = 2.0
"""In a rolling restart. So long that the others try to connect only now and then."""


class Bench:
    """One run: its size and its report. Each of `PARTS` is a method."""

    def __init__(self, directory: str, *, is_quick: bool, rounds: int) -> None:
        self.directory = directory
        self.is_quick = is_quick
        self.rounds = rounds
        self.report = Report()

    def count(self, full: int, quick: int) -> int:
        return quick if self.is_quick else full

    def _latency(
        self,
        name: str,
        samples: Sequence[int],
        *,
        to: float | None = None,
        at_most: float | None = None,
        **more: Any,
    ) -> None:
        figures = {**quantiles(samples), **more}
        figures["per_s"] = round(1e6 * len(samples) / sum(samples), 1) if samples else 0
        ratio = None if to is None else figures["p50_us"] / to
        if ratio is not None:
            figures["ratio"] = round(ratio, 3)
        shown = f"p50 {figures['p50_us']:.0f}  p99 {figures['p99_us']:.0f} us  {figures['per_s']:.0f}/s"
        self.report.add(Line(name, figures, shown=shown, value=ratio, at_most=at_most, unit="x"))

    # -- footprint -----------------------------------------------------------------------------------------

    def million_keys(self) -> None:
        """Memory of a member that has a million keys of 100 bytes, and the time until it serves them after a kill."""
        count = self.count(1_000_000, 20_000)
        with open_fleet(self.directory, members=1) as fleet:
            member = fleet.members["n1"]
            member.do("fill", count=count)
            sleep(
                self.count(5, 1)
            )  # as any member has from time to time: it frees memory and saves its state
            size = member.member_usage()["rss_bytes"] / MIB
            member.kill()
            began = monotonic()
            fleet.restart("n1")
            fleet.members["n1"].do("read", count=1)
            seconds = monotonic() - began
            restarted = fleet.members["n1"].member_usage()["rss_bytes"] / MIB
        shown = f"{size:.0f} MiB for {count} keys, {restarted:.0f} MiB after a restart"
        figures: dict[str, float] = {"keys": count, "mib": round(size), "mib_after_restart": round(restarted)}
        worst = max(size, restarted)
        self.report.add(Line("million_keys", figures, shown=shown, value=worst, at_most=600, unit="M"))
        figures = {"keys": count, "seconds": round(seconds, 2)}
        shown = f"{seconds:.1f} s from the start of the process to a read"
        self.report.add(Line("million_keys_start", figures, shown=shown, value=seconds, at_most=20, unit="s"))

    def rss(self) -> None:
        """Memory by which a member grows in many puts on 10^4 keys; the largest of three."""
        count = self.count(1_000_000, 50_000)
        with open_fleet(self.directory) as fleet:
            leader = fleet.leader()
            started = {name: member.member_usage()["rss_bytes"] for name, member in fleet.members.items()}
            client = fleet.client("asyncio")
            began = monotonic()
            # In parts, so that the replies stay small.
            for _ in range(10):
                client.do("put_in_flight", tasks=256, count=count // 10, keys=10_000)
            seconds = monotonic() - began
            sleep(1)
            after = {name: member.member_usage()["rss_bytes"] for name, member in fleet.members.items()}
        added = {name: (after[name] - started[name]) / MIB for name in started}
        worst = max(added.values())
        figures = {
            "puts": count,
            "per_s": round(count / seconds, 1),
            "started_mib": round(max(started.values()) / MIB, 1),
            "after_mib": round(max(after.values()) / MIB, 1),
            "leader_added_mib": round(added[leader.name], 1),
            "added_mib": [round(one, 1) for one in sorted(added.values())],
        }
        shown = f"{figures['started_mib']} -> {figures['after_mib']} MiB after {count} puts at {count / seconds:.0f}/s"
        self.report.add(Line("rss", figures, shown=shown, value=worst, at_most=30.0, unit="MiB"))

    # -- beside CPU-bound threads --------------------------------------------------------------------------

    def _beside_burners(self) -> dict[str, Sequence[int]]:
        count = self.count(1000, 200)
        out: dict[str, Sequence[int]] = {}
        with open_fleet(self.directory) as fleet:
            leader, client = fleet.leader(), fleet.client()
            for caller in (leader, client):
                caller.do("put", count=200)
            out["quiet"] = leader.do("put", count=count)["samples_us"]
            out["quiet_client"] = client.do("put", count=count)["samples_us"]
            for member in fleet.members.values():
                member.do("burn")
            out["burning"] = leader.do("put", count=count, seconds=20)["samples_us"]
            out["burning_client"] = client.do("put", count=count, seconds=20)["samples_us"]
            out["wake_up"] = leader.do("wake_up", count=200)["samples_us"]
        return out

    def busy(self) -> None:
        """A put while every application has a CPU-bound thread, compared with idle applications."""
        samples = self._beside_burners()
        quiet = quantile(samples["quiet"], 0.5)
        more = {
            "quiet_p50_us": round(quiet, 1),
            "bare_wake_up_p50_us": round(quantile(samples["wake_up"], 0.5) - 1000, 1),
        }
        self._latency("busy", samples["burning"], to=quiet, at_most=1.5, **more)
        quiet = quantile(samples["quiet_client"], 0.5)
        more = {"quiet_p50_us": round(quiet, 1)}
        self._latency("busy_client", samples["burning_client"], to=quiet, at_most=1.5, **more)

    # -- transactions --------------------------------------------------------------------------------------

    def tx_map(self) -> None:
        """A transaction that writes only to a map, compared with a put, from the leader's application."""
        count = self.count(2000, 400)
        samples: dict[str, list[int]] = {"put": [], "put_in_transaction": []}
        with open_fleet(self.directory) as fleet:
            leader = fleet.leader()
            for way in samples:
                leader.do(way, count=200)
            for _ in range(self.rounds):
                for _ in range(4):  # in turns, so that other work on the machine affects both
                    for way, own in samples.items():
                        own += leader.do(way, count=count // 4)["samples_us"]
        put = quantile(samples["put"], 0.5)
        self._latency("tx_map", samples["put_in_transaction"], to=put, at_most=1.15, put_p50_us=round(put, 1))

    def tx_databases(self) -> None:
        """
        tx_decided, tx_applied, tx_8_threads: two PostgreSQL databases, compared with the same by hand without
        a coordinator
        """
        # Justification: needs the drivers and installed database servers.
        from benchmarks.transacting import create_accounts

        try:
            servers = [PostgreSQLServer(fsync="on", max_prepared_transactions=100) for _ in range(2)]
        except ServerMissing as error:
            print(f"tx_databases is skipped: {error}", flush=True)
            return
        single: dict[str, list[int]] = {"hand": [], "decided": [], "applied": []}
        rates: dict[str, list[float]] = {way: [] for way in single}
        entries = transfers = 0
        with servers[0], servers[1], open_fleet(self.directory) as fleet:
            for server in servers:
                create_accounts(server.dsn())
            teller = fleet.leader()
            teller.do("tellers", dsns=[server.dsn() for server in servers])
            for way in single:
                teller.do("transfer", way=way, threads=1, count=100)
            for _ in range(self.rounds):
                for way in (*single, *reversed(single)):
                    answer = teller.do("transfer", way=way, threads=1, count=self.count(250, 50))
                    single[way] += answer["samples_us"]
                    if way != "hand":
                        entries, transfers = (
                            entries + answer["log_entries"],
                            transfers + len(answer["samples_us"]),
                        )
                for way in single:
                    answer = teller.do("transfer", way=way, threads=8, count=self.count(1200, 160))
                    rates[way].append(len(answer["samples_us"]) / answer["seconds"])
        hand = quantile(single["hand"], 0.5)
        more = {"hand_p50_us": round(hand, 1), "log_entries_each": round(entries / transfers, 3)}
        self._latency("tx_decided", single["decided"], to=hand, at_most=1.4, **more)
        self._latency("tx_applied", single["applied"], to=hand, at_most=2.0, **more)
        for way in ("applied", "decided"):
            rate, by_hand = median(rates[way]), median(rates["hand"])
            figures = {"per_s": round(rate, 1), "hand_per_s": round(by_hand, 1)}
            shown = f"{rate:.0f}/s, by hand {by_hand:.0f}/s"
            line = Line(
                f"tx_8_threads_{way}", figures, shown=shown, value=rate / by_hand, at_least=0.55, unit="x"
            )
            self.report.add(line)

    def tx_shop(self) -> None:
        """An order over two web services, compared with two-phase commit by hand, and with plain commits"""
        # Justification: needs the drivers and an installed database server.
        from benchmarks import shop

        try:
            samples = shop.measure(Path(self.directory), self.rounds * self.count(500, 10))
        except ServerMissing as error:
            print(f"tx_shop is skipped: {error}", flush=True)
            return
        ours = samples.pop("orders")
        for way, times in samples.items():
            other = quantile(times, 0.5)
            limit = 1.5 if way == "by-hand" else None
            self._latency(f"tx_shop_to_{way}", ours, to=other, at_most=limit, other_p50_us=other)

    # -- others --------------------------------------------------------------------------------------------

    def rolling_restart(self) -> None:
        """The longest wait of any writer. Each member restarts as soon as the one before has started."""
        answers, rounds = [], self.count(3, 1)
        with open_fleet(self.directory) as fleet:
            client = fleet.client()
            for writer in (client, *fleet.members.values()):
                writer.do("write", on=True)
            for name in [*fleet.members] * rounds:
                answers.append(fleet.members[name].do("write", on=False))
                fleet.members[name].end()
                sleep(DOWN_SECONDS)
                fleet.restart(name)
                fleet.members[name].do("write", on=True)
            answers += [writer.do("write", on=False) for writer in (client, *fleet.members.values())]
        longest = max(b - a for answer in answers for a, b in pairwise(answer["acknowledged_at"]))
        errors = sum(len(answer["errors"]) for answer in answers)
        shown = f"longest wait {longest:.3f} s in {3 * rounds} restarts, {errors} errors"
        figures = {"max_us": round(longest * 1e6), "errors": errors}
        self.report.add(Line("rolling_restart", figures, shown=shown, value=longest, at_most=0.3, unit="s"))

    def log_etcd(self) -> None:
        """Puts of a cluster whose log is in etcd. `benchmarks.peers` has the same two rows for etcd itself."""
        try:
            etcd = EtcdCluster(directory=self.directory)
        except ServerMissing as error:
            print(f"log_etcd is skipped: {error}", flush=True)
            return
        count = self.count(2000, 100)
        with etcd:
            with open_fleet(self.directory, log=f"{etcd.url}/single", data_dir=None) as fleet:
                self._latency("log_etcd_put", fleet.leader().do("put", count=count)["samples_us"])
            with open_fleet(self.directory, api="asyncio", log=f"{etcd.url}/many", data_dir=None) as fleet:
                answer = fleet.leader().do("put_in_flight", tasks=64, count=20 * count)
        rate = round(len(answer["samples_us"]) / answer["seconds"])
        self.report.add(Line("log_etcd_put_64", {"per_s": rate}, shown=f"{rate}/s"))

    def events(self) -> None:
        """Event streams: appends beside those of map keys, batches, a replay, and memory"""
        events.measure(
            self.report, self.directory, count=self.count(1000, 100), events=self.count(1_000_000, 2_000)
        )

    def lock_queue(self) -> None:
        """One lock with 10,000 waiting tasks"""
        locks.measure_queue(self.report, self.directory)

    def lock_scale(self) -> None:
        """Many waiters, locks and sessions"""
        locks.measure_scale(self.report, divisor=self.count(1, 10))

    def shards(self) -> None:
        """CPU time with 1 and 4 shards, and the simulated throughput of 16"""
        shards.measure(self.report, self.directory, scale=self.count(2, 1), rounds=self.rounds)


PARTS: Final = (
    "busy",
    "rss",
    "million_keys",
    "rolling_restart",
    "events",
    "log_etcd",
    "lock_queue",
    "lock_scale",
    "shards",
    "tx_map",
    "tx_databases",
    "tx_shop",
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the measurements, print the results, and return the exit code: 1 for a missed limit with --strict."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.run", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="fewer repetitions: only a rough impression")
    parser.add_argument(
        "--rounds", type=int, default=0, help="rounds of latency and throughput; default: 3, with --quick 1"
    )
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="only these parts")
    parser.add_argument("--dir", default=None, help="directory for the logs; decides which disk is measured")
    parser.add_argument("--strict", action="store_true", help="exit with 1 if a limit was missed")
    options = parser.parse_args(arguments)
    rounds = options.rounds or (1 if options.quick else 3)
    # The temporary directory is often in memory.
    directory = options.dir or "/var/tmp"
    began = monotonic()
    with tempfile.TemporaryDirectory(prefix="coordlib-bench-", dir=directory) as scratch:
        bench = Bench(scratch, is_quick=options.quick, rounds=rounds)
        for part in options.only:
            getattr(bench, part)()
    report = bench.report
    print(
        f"\n{len(report.missed)} limits missed: {', '.join(report.missed)}"
        if report.missed
        else "\nall limits held"
    )
    configuration = {
        "quick": options.quick,
        "rounds": rounds,
        "members": 3,
        "directory": directory,
        "seconds": round(monotonic() - began, 1),
    }
    print(json.dumps(report.as_json(configuration)), flush=True)
    return 1 if options.strict and report.missed else 0


if __name__ == "__main__":
    sys.exit(main())
