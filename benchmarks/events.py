"""Event streams: what an append costs beside the put of a map, how fast events come and go, and the memory of a member."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from benchmarks.application import open_fleet
from benchmarks.figures import Line, Report, quantile, quantiles

__all__ = ["measure"]

ROUNDS: Final = 5
MIB: Final = 1 << 20


def _lateness(returned_ns: Sequence[int], heard_ns: Sequence[int]) -> list[float]:
    """How long after its writer the subscriber heard of each event, in microseconds. It may be before."""
    assert len(returned_ns) == len(heard_ns), "a subscription returns every event"
    return [(heard - returned) / 1000 for returned, heard in zip(returned_ns, heard_ns, strict=True)]


def measure(report: Report, directory: str, *, count: int, events: int) -> None:
    """Add the lines. `count` is the number of samples in each round, `events` that of replayed events."""
    with open_fleet(directory) as fleet:
        leader = fleet.leader()
        follower, other = fleet.followers(leader)
        puts: list[float] = []
        appends: list[float] = []
        for _ in range(ROUNDS):
            puts += leader.do("put", count=count, size=200)["samples_us"]
            appends += leader.do("append", count=count)["samples_us"]
        figures = quantiles(appends)
        ratio = figures["ratio"] = round(quantile(appends, 0.5) / quantile(puts, 0.5), 3)
        shown = f"p50 {figures['p50_us']:.0f}  p99 {figures['p99_us']:.0f} us"
        report.add(Line("append", figures, shown=shown, value=ratio, at_most=1.15, unit="x"))

        follower.begin("listen", after=ROUNDS * count, count=count // 4)
        returned_ns = other.do("append_slowly", count=count // 4)["returned_ns"]
        figures = quantiles(_lateness(returned_ns, follower.reply()["heard_ns"]))
        # A read at a follower is a message to the leader and one back. So half of it is a hop.
        hop_us = quantile(other.do("read", count=count)["samples_us"], 0.5) / 2
        ratio = figures["ratio"] = round(figures["p50_us"] / hop_us, 3)
        shown = f"p50 {figures['p50_us']:.0f} us after the writer; a hop takes {hop_us:.0f} us"
        report.add(Line("subscription", figures, shown=shown, value=ratio, at_most=1.0, unit="x"))

        appended = 5 * events
        leader.do("append_batches", count=events // 2)  # fills the part of the log that stays in memory
        before = follower.member_usage()["rss_bytes"] / MIB
        seconds = leader.do("append_batches", count=appended)["seconds"]
        after = follower.member_usage()["rss_bytes"] / MIB
        rate = appended / seconds
        figures = {"per_s": round(rate), "events": appended}
        report.add(Line("append_batches", figures, shown=f"{rate:.0f} events/s", value=rate, at_least=50_000))
        figures = {"before_mib": round(before, 1), "after_mib": round(after, 1)}
        shown = f"{before:.0f} MiB before, {after:.0f} MiB after {appended} events"
        report.add(Line("rss_events", figures, shown=shown, value=after / before, at_most=1.2, unit="x"))

        for name, field, at_least in (("replay", "position", 200_000), ("replay_decoded", "data", None)):
            answer = follower.do("replay", count=events, field=field)
            rate = events / answer["seconds"]
            figures = {"per_s": round(rate), "cpu_seconds": round(answer["cpu_seconds"], 2)}
            report.add(Line(name, figures, shown=f"{rate:.0f} events/s", value=rate, at_least=at_least))
