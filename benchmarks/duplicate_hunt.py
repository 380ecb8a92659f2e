"""`make duplicates`: many processes mint ids under faults, and no id may be minted twice.

The processes are real: three members on loopback, and clients that mint single ids and blocks. There are few
worker numbers and short windows, so numbers pass from one process to the next. Minters are closed, killed,
stopped for longer than their windows, and forked. Members are killed, also the leader and two at once. Wall
clocks step by an hour (by a preloaded library, which needs a C compiler). Then every id of every process,
also of killed ones, is compared with all others: the ids in each file must rise, and ranges of the same
worker must not overlap. This check is exact and needs little memory.

    python -m benchmarks.duplicate_hunt [--ids N] [--processes N] [--seed N] [--minutes M] [--dir PATH]
    python -m benchmarks.duplicate_hunt --ids 1000000 --sabotage same-window     # must fail

Exit code 0: the requested number of ids, no duplicate, and every fault had its effect.
"""

from __future__ import annotations

import argparse
import heapq
import json
import os
import random
import signal
import sys
import tempfile
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import islice
from operator import sub
from pathlib import Path
from time import monotonic, sleep
from typing import Final

# So that it also runs as a file, from anywhere.
sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.duplicate_minter import EXIT_OF_CHILD, PROGRAM
from benchmarks.figures import machine
from benchmarks.processes import Application, Fleet
from tests.faults.rig.shim import Shim, build

__all__ = ["compare", "main"]

WINDOW_SECONDS: Final = 2.0
PAUSE_SECONDS: Final = 3.0
SESSION_TTL_SECONDS: Final = 3.0
HOUR_NS: Final = 3_600_000_000_000
CHILD_IDS: Final = 20_000
FEW: Final = 10_000_000
REST_SECONDS: Final = (0.005, 0.02)
"""Pause between batches, so that there is time for all faults. The second one is for up to `FEW` ids."""

CHUNK: Final = 1 << 14
SABOTAGES: Final = ("same-window", "fork-keeps-lease")
FAULTS: Final = {
    "minters closed": "exited with 0, and were replaced",
    "minters killed": "exited with -9 after minting",
    "minters stopped": "paused for longer than a window, then minted again",
    "forks": "the child could not use its parent's generator, and minted with its own",
    "members killed": "restarted with their own disks",
    "leader changes": "terms with a leader, as reported by members",
    "quorum losses": "two members were down, and ids were minted meanwhile",
    "steps in minters": "a minter's wall clock jumped by an hour or two",
    "steps in members": "a member read its wall clock after a step",
    "workers passed on": "one process used the worker number of another one",
}
"""Faults that must occur, and the evidence for each."""


# -- the check ---------------------------------------------------------------------------------------------


class _Counted:
    """The number of ids, and the violations."""

    def __init__(self) -> None:
        self.ids = 0
        self.violations: list[str] = []

    def violation(self, text: str) -> None:
        if len(self.violations) < 1000:
            self.violations.append(text)


def _ranges(path: Path, place: int, step: int, counted: _Counted) -> Iterator[tuple[int, int, int]]:
    """Yield (first, last, place) of each range of consecutive ids in a file. Ids that do not rise are violations."""
    first = last = -1
    with path.open("rb") as file:
        while data := file.read(CHUNK * 8):
            ids = array("q", data[: len(data) // 8 * 8])  # the last one may be incomplete after a kill
            if not ids:
                break
            counted.ids += len(ids)
            if last < 0:
                first = ids[0]
            elif ids[0] - last != step:
                yield first, last, place
                if ids[0] <= last:
                    counted.violation(f"{path.name}: {ids[0]} comes after {last}")
                first = ids[0]
            gaps = enumerate(map(sub, islice(ids, 1, None), ids), 1)
            for index in [index for index, gap in gaps if gap != step]:
                yield first, ids[index - 1], place
                if ids[index] <= ids[index - 1]:
                    counted.violation(f"{path.name}: {ids[index]} comes after {ids[index - 1]}")
                first = ids[index]
            last = ids[-1]
    if last >= 0:
        yield first, last, place


def compare(paths: Sequence[Path], worker_bits: int) -> tuple[int, int, list[str]]:
    """
    Compare every id in these files with all others. The layout's worker must be lowest.

    Needs memory only for a few thousand ids of each file.

    Returns: The number of ids, the number of times that a worker number passed from one file to another, and
        the violations.
    """
    counted = _Counted()
    step, mask = 1 << worker_bits, (1 << worker_bits) - 1
    # The ranges of each file rise. After merging by their first ids, two ranges of one worker overlap if the
    # later one begins before the end of an earlier one.
    ends: dict[int, tuple[int, int]] = {}
    passed_on = 0
    for first, last, place in heapq.merge(
        *(_ranges(path, place, step, counted) for place, path in enumerate(paths))
    ):
        end, before = ends.get(first & mask, (-1, place))
        if first <= end:
            counted.violation(
                f"{first} to {min(end, last)}: minted by {paths[before].name} and again by {paths[place].name}"
            )
        passed_on += before != place
        ends[first & mask] = max((end, before), (last, place))
    return counted.ids, passed_on, counted.violations


# -- the hunt ----------------------------------------------------------------------------------------------


class _Hunt:
    def __init__(
        self, fleet: Fleet, directory: Path, shims: dict[str, Shim], options: argparse.Namespace, seed: int
    ) -> None:
        self._fleet = fleet
        self._directory = directory
        self._shims = shims
        self._options = options
        self._chance = random.Random(seed)
        # Few more worker numbers than processes, so that numbers must be reused.
        self.worker_bits = (options.processes + 1).bit_length()
        self._lives = 0
        self.paths: list[Path] = []
        self.seen: Counter[str] = Counter(dict.fromkeys(FAULTS, 0))
        self.errors: Counter[str] = Counter()
        self.counters: Counter[str] = Counter()
        self._leaders: dict[int, str] = {}
        self._jumps: dict[str, int] = {}
        self.minters: dict[str, Application] = {}

    def start(self) -> None:
        for number in range(self._options.processes):
            self.minters[f"m{number}"] = self._spawn(f"m{number}")
        for minter in self.minters.values():
            minter.reply()

    # -- minters

    def _new_path(self, name: str) -> Path:
        self._lives += 1
        path = self._directory / f"{name}-{self._lives}.ids"
        self.paths.append(path)
        return path

    def _spawn(self, name: str) -> Application:
        options = self._options
        given = {
            "endpoints": list(self._fleet.endpoints.values()),
            "secret": self._fleet.secret,
            "layout": {
                "time_bits": 41,
                "sequence_bits": 12,
                "worker_bits": self.worker_bits,
                "name": "hunted",
            },
            "window": WINDOW_SECONDS if options.sabotage != "same-window" else 60.0,
            "path": str(self._new_path(name)),
            "seed": self._chance.randrange(1 << 31),
            "pause_seconds": REST_SECONDS[options.ids <= FEW],
            "sabotage": options.sabotage if options.sabotage != "same-window" or name in ("m0", "m1") else "",
            "window_path": str(self._directory / "window"),
            "is_second": name == "m1",
        }
        log = str(self._directory / f"{name}.log")
        minter = Application(name, given, log, program=PROGRAM, environment=self._shims[name].environment)
        minter.begin("start")
        return minter

    def _restart(self, name: str) -> None:
        self.minters[name] = self._spawn(name)
        self.minters[name].reply()

    def _record_facts(self, name: str, *, is_last: bool = False) -> None:
        """Record the counters of a minter before it ends."""
        facts = self.minters[name].do("facts")
        errors, jumps = facts.pop("errors"), facts.pop("jumps")
        self.seen["steps in minters"] += jumps - self._jumps.get(name, 0)
        self._jumps[name] = jumps
        if is_last:
            del self._jumps[name]
            self.errors.update(errors)
            self.counters.update(facts)

    def _random_minter(self) -> str:
        return self._chance.choice(sorted(self.minters))

    def size(self) -> int:
        """Return the number of ids written so far."""
        return sum(path.stat().st_size for path in self.paths if path.exists()) // 8

    def close_one(self) -> None:
        name = self._random_minter()
        self._record_facts(name, is_last=True)
        if self.minters[name].end() == 0:
            self.seen["minters closed"] += 1
        self._restart(name)

    def kill_one(self) -> None:
        name = self._random_minter()
        self._record_facts(name, is_last=True)
        minter = self.minters[name]
        if minter.kill() == -signal.SIGKILL and self.paths_of(name)[-1].stat().st_size:
            self.seen["minters killed"] += 1
        self._restart(name)

    def paths_of(self, name: str) -> list[Path]:
        return [path for path in self.paths if path.name.startswith(f"{name}-") and path.exists()]

    def stop_one(self) -> None:
        name = self._random_minter()
        minter = self.minters[name]
        path = self.paths_of(name)[-1]
        os.kill(minter.pid, signal.SIGSTOP)
        try:
            sleep(0.1)
            before = path.stat().st_size
            sleep(PAUSE_SECONDS)
            has_stood_still = path.stat().st_size == before
        finally:
            os.kill(minter.pid, signal.SIGCONT)
        if has_stood_still and self._wait(lambda: path.stat().st_size > before):
            self.seen["minters stopped"] += 1

    def fork_one(self) -> None:
        name = self._random_minter()
        path = self._new_path(f"{name}-child")
        if (
            self.minters[name].do("fork", path=str(path), count=CHILD_IDS).get("exit") == EXIT_OF_CHILD
            and path.stat().st_size
        ):
            self.seen["forks"] += 1

    # -- members

    def record_leader(self) -> None:
        """Record the current leader and its term."""
        for name, member in self._fleet.members.items():
            stats = member.do("stats")
            if stats.get("role") == "leader":
                self._leaders.setdefault(stats["term"], name)
        self.seen["leader changes"] = max(0, len(self._leaders) - 1)

    def _leader(self) -> str:
        self.record_leader()
        return self._leaders[max(self._leaders)] if self._leaders else sorted(self._fleet.members)[0]

    def _kill_members(self, names: Sequence[str], down_seconds: float) -> int:
        """Kill and restart members. Return the number of ids that were minted while they were down."""
        for name in names:
            self.seen["members killed"] += self._fleet.members[name].kill() == -signal.SIGKILL
        before = self.size()
        sleep(down_seconds)
        minted = self.size() - before
        for name in names:
            self._fleet.restart(name, is_waited_for=False)
        for name in names:
            self._fleet.members[name].reply()
        return minted

    def kill_leader(self) -> None:
        self._kill_members([self._leader()], self._chance.choice((0.0, 0.5, 1.5)))

    def lose_quorum(self) -> None:
        names = self._chance.sample(sorted(self._fleet.members), 2)
        self.seen["quorum losses"] += self._kill_members(names, self._chance.choice((0.5, 1.0, 3.0))) > 0

    # -- clocks

    def step_clocks(self) -> None:
        """Step the wall clocks of about half of all processes by an hour, forward, back, or to the right time."""
        names = [name for name in sorted(self._shims) if self._chance.random() < 0.5]
        reads = {name: self._shims[name].get("wall_reads") for name in names}
        for name in names:
            self._shims[name].set("wall_shift_ns", self._chance.choice((-HOUR_NS, 0, HOUR_NS)))
        members = [
            name for name in names if name in self._fleet.members and self._shims[name].get("wall_shift_ns")
        ]
        if members and self._wait(
            lambda: all(self._shims[name].get("wall_reads") > reads[name] for name in members)
        ):
            self.seen["steps in members"] += len(members)

    # -- the run

    def _wait(self, condition: Callable[[], bool]) -> bool:
        deadline = monotonic() + 10
        while not condition():
            if monotonic() > deadline:
                return False
            sleep(0.02)
        return True

    def missing(self) -> list[str]:
        """Return the faults without an effect so far. Only the comparison knows about passed worker numbers."""
        return [fault for fault in FAULTS if not self.seen[fault] and fault != "workers passed on"]

    def run(self, ids: int, deadline: float) -> None:
        faults = [
            self.kill_one,
            self.close_one,
            self.fork_one,
            self.step_clocks,
            self.kill_leader,
            self.stop_one,
            self.lose_quorum,
        ]
        shown = monotonic()
        while monotonic() < deadline:
            self._chance.shuffle(faults)
            for fault in faults:
                fault()
                self.record_leader()
                sleep(self._chance.uniform(0.0, 0.3))
                if self.size() >= ids and self._lives > (1 << self.worker_bits) + 2 and not self.missing():
                    return
            for name in sorted(self.minters):
                self._record_facts(name)
            if monotonic() - shown > 10:
                shown = monotonic()
                print(f"... {self.size():,} ids, {sum(self.seen.values())} faults", flush=True)

    def finish(self) -> list[str]:
        """Close all minters. Return their problems."""
        wrong = []
        for name in self.minters:
            self._record_facts(name, is_last=True)
        for name, minter in self.minters.items():
            code = minter.end()
            if code != 0:
                wrong.append(f"{name} ended with {code}")
        return wrong

    def end(self) -> None:
        """Stop all processes that still run."""
        for minter in self.minters.values():
            minter.end()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the test, print the results, and return the exit code: 1 for a duplicate, or for a fault without an effect."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.duplicate_hunt", description=__doc__)
    parser.add_argument("--ids", type=int, default=100_000_000)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument(
        "--seed", type=int, default=0, help="for the choice of faults and moments; 0: a new one"
    )
    parser.add_argument("--minutes", type=float, default=30.0, help="fail if it takes longer")
    parser.add_argument("--dir", default="/var/tmp")
    parser.add_argument(
        "--sabotage", choices=SABOTAGES, default="", help="mint duplicates, so that the test must fail"
    )
    options = parser.parse_args(arguments)
    seed = options.seed or random.SystemRandom().randrange(1, 1 << 31)
    print(f"seed {seed}", flush=True)
    began = monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="coordlib-duplicates-", dir=options.dir) as scratch,
        ExitStack() as stack,
    ):
        directory = Path(scratch)
        library = build(directory)
        names = [f"n{number + 1}" for number in range(3)] + [
            f"m{number}" for number in range(options.processes)
        ]
        shims = {name: Shim(library, directory / f"{name}.shim") for name in names}
        for shim in shims.values():
            stack.callback(shim.close)
        fleet = stack.enter_context(
            Fleet(
                scratch,
                session_ttl=SESSION_TTL_SECONDS,
                environment=lambda name: shims[name].environment,
            )
        )
        hunt = _Hunt(fleet, directory, shims, options, seed)
        stack.callback(hunt.end)
        hunt.start()
        hunt.run(options.ids, began + options.minutes * 60)
        violations = hunt.finish()
        minted_seconds = monotonic() - began
        paths = [path for path in hunt.paths if path.exists()]
        count, passed_on, wrong = compare(paths, hunt.worker_bits)
        hunt.seen["workers passed on"] = passed_on
    violations += wrong
    if count < options.ids:
        violations.append(f"only {count:,} of {options.ids:,} ids in {options.minutes:g} minutes")
    violations += [
        f"a fault had no effect: {fault} ({FAULTS[fault]})" for fault in FAULTS if not hunt.seen[fault]
    ]
    for violation in violations[:20]:
        print(f"VIOLATION: {violation}")
    for fault, how in FAULTS.items():
        print(f"{fault:<18} {hunt.seen[fault]:>6}   {how}")
    result = {
        "ids": count,
        "processes": len(paths),
        "seed": seed,
        "minting_seconds": round(minted_seconds, 1),
        "seconds": round(monotonic() - began, 1),
        "faults": dict(hunt.seen),
        "counters": dict(hunt.counters),
        "errors_met": dict(hunt.errors),
        "violations": len(violations),
    }
    print(f"{count:,} ids by {len(paths)} processes: {len(violations)} violations")
    print(json.dumps({"machine": machine(), "duplicates": result}), flush=True)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
