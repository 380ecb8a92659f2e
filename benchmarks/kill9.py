"""`make kill9`: kill -9 of random members under load, again and again. Then prove that nothing was lost.

The applications of all members and two clients put, compare and set, and write under locks. Members are killed
with their applications, at random moments: often the leader, sometimes two at once. They restart with their own
disks. At the end, the state of every member is compared with notes that were written without coordlib, and again
after all members were killed together. No acknowledged write may be lost, no lock may have two holders, and tokens
must rise.

With --log etcd, three etcd servers keep the log. Further faults then come in turn: kill -9 of etcd's leader, of both leaders at
once, and a pause of the leading member beyond its lease.

With --shards, a kill hits all processes of a member. Further faults come in turn:
kill -9 of the process that leads a shard, a pause of it, and a pause of all processes of a member.

    python -m benchmarks.kill9 [--kills N] [--seed N] [--members N] [--minutes M] [--dir PATH] [--log etcd] [--shards N]
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from time import monotonic, monotonic_ns, sleep
from typing import Any, Final

# So that it also runs as a file, from anywhere.
sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from benchmarks.figures import machine
from benchmarks.load import COUNTERS, LOCKS, MAPS, Notes, check_notes
from benchmarks.processes import Application, Fleet
from coordlib.sharding import directory_of
from coordlib.testing.etcd import EtcdCluster
from examples.demo.hosts import holder_of, stored_maps
from examples.demo.records import prove_counters, prove_exclusion

__all__ = ["main"]

SESSION_TTL_SECONDS: Final = 3.0
LONG_SESSION_TTL_SECONDS: Final = 10.0
"""The check of locks needs sessions that outlast the pauses."""

PAUSE_SECONDS: Final = 3.0  # beyond a lease of etcd
CLIENTS: Final = 2
CATCH_UP_SECONDS: Final = 30.0


def _pause(pids: Sequence[int]) -> None:
    with ExitStack() as stack:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        sleep(PAUSE_SECONDS)


class _Killing:
    def __init__(self, fleet: Fleet, notes: str, seed: int) -> None:
        self._fleet = fleet
        self._notes_directory = notes
        self._journal = Notes(os.path.join(notes, "locks"))
        self._chance = random.Random(seed)
        self._seed = seed
        self._starting: dict[str, float] = {}
        self.kills = 0
        self.leader_kills = 0
        self.etcd_faults = dict.fromkeys(
            ("its leader killed", "both leaders killed", "leading member paused"), 0
        )
        self.shard_faults = dict.fromkeys(("its leader killed", "its leader paused", "member paused"), 0)
        self.start_seconds: list[float] = []
        for member in fleet.members.values():
            self._load(member)
        self._clients = [fleet.client() for _ in range(CLIENTS)]
        for client in self._clients:
            self._load(client)

    def _load(self, application: Application) -> None:
        self._seed += 1
        application.do("load", directory=self._notes_directory, name=application.name, seed=self._seed)

    def _leader(self) -> str:
        """Return the leader as a running member reports it; "" if none knows."""
        for name, member in self._fleet.members.items():
            if name not in self._starting and (leader := member.do("stats").get("leader")):
                return str(leader)
        return ""

    def _kill(self, name: str) -> None:
        member = self._fleet.members[name]
        if member.has_ended:
            return
        # The line must follow the last work of the process, and precede its end, which frees its locks at once.
        member.pause()
        self._journal.add(f"killed {monotonic_ns()} {member.pid}")
        member.kill()
        self.kills += 1

    def _restart(self, name: str) -> None:
        self._fleet.restart(name, is_waited_for=False)
        self._starting[name] = monotonic()

    def _await_restarts(self) -> None:
        """Wait for restarting members, and start their load."""
        for name, began in list(self._starting.items()):
            self._fleet.members[name].reply()
            self.start_seconds.append(monotonic() - began)
            del self._starting[name]
            self._load(self._fleet.members[name])

    def kill_some(self) -> None:
        """Kill one member, or two at once, and restart them."""
        chance, names = self._chance, sorted(self._fleet.members)
        sleep(chance.uniform(0.1, 1.2))
        leader = self._leader()
        victims = [leader] if leader and chance.random() < 0.4 else [chance.choice(names)]
        if chance.random() < 0.15:
            victims.append(chance.choice([name for name in names if name not in victims]))
        for victim in victims:
            self.leader_kills += victim == leader
            self._kill(victim)
        sleep(chance.choice((0.0, 0.05, 0.3, 1.0)))
        for victim in victims:
            self._restart(victim)
        self._await_restarts()

    def disturb(self, etcd: EtcdCluster) -> None:
        """Apply the next fault for a log in etcd, and heal it."""
        fault = min(self.etcd_faults, key=self.etcd_faults.__getitem__)
        self.etcd_faults[fault] += 1
        leader = self._fleet.leader(CATCH_UP_SECONDS)
        sleep(self._chance.uniform(0.1, 1.2))
        if fault == "leading member paused":
            _pause([leader.pid, *leader.member_pids])
            return
        etcd.leader().kill()
        if fault == "both leaders killed":
            self.leader_kills += 1
            self._kill(leader.name)
            self._restart(leader.name)
        etcd.leader()
        etcd.start()
        self._await_restarts()

    def disturb_shard(self, count: int) -> None:
        """Apply the next fault for shards. The application of a killed process must start a new one."""
        fault = min(self.shard_faults, key=self.shard_faults.__getitem__)
        self.shard_faults[fault] += 1
        index = self._chance.randrange(count)
        leader = self._fleet.leader(CATCH_UP_SECONDS, shard=index)
        directory = self._fleet.data_dir(leader.name)
        pid = holder_of(Path(directory_of(str(directory), index, count)))
        assert pid, "the leader has no process"
        sleep(self._chance.uniform(0.1, 1.2))
        if fault == "its leader killed":
            os.kill(pid, signal.SIGKILL)
            self._fleet.leader(CATCH_UP_SECONDS, shard=index)
        else:
            _pause([pid] if fault == "its leader paused" else [leader.pid, *leader.member_pids])

    def finish(self) -> dict[str, int]:
        """Stop all load. Return the number of errors by type, from the surviving processes."""
        applications = [*self._fleet.members.values(), *self._clients]
        for application in applications:
            application.begin("unload")
        errors: dict[str, int] = {}
        for application in applications:
            for kind, count in application.reply()["errors"].items():
                errors[kind] = errors.get(kind, 0) + count
        return errors

    def kill_all(self) -> None:
        """Kill and restart all members together, as in a power failure, except that the page cache survives."""
        for name in list(self._fleet.members):
            self._kill(name)
        for name in list(self._fleet.members):
            self._restart(name)
        for name in list(self._starting):
            self._fleet.members[name].reply()
        self._starting.clear()

    def contents(self) -> dict[str, dict[str, int]]:
        """Wait until all members have applied the same entries, and return the state of each. A disk is read after a kill."""
        deadline = monotonic() + CATCH_UP_SECONDS
        while True:
            stats = {name: member.do("stats") for name, member in self._fleet.members.items()}
            first, *others = [
                [shard.get("applied_index") for shard in one.get("shards", [one])] for one in stats.values()
            ]
            if all(first) and all(indexes == first for indexes in others):
                if "etcd" in next(iter(stats.values())):
                    return {
                        name: member.do("contents")["contents"]
                        for name, member in self._fleet.members.items()
                    }
                for name in stats:
                    self._kill(name)
                return {name: stored_maps(self._fleet.data_dir(name), "bench", name, MAPS) for name in stats}
            if monotonic() > deadline:
                for name, log in self._fleet.logs().items():
                    print(f"--- {name}\n{log[-3000:]}\n{json.dumps(stats.get(name))}")
                raise RuntimeError("the members do not reach the same state: see above")
            sleep(0.05)


def _prove(notes: str, states: dict[str, dict[str, int]]) -> tuple[list[str], dict[str, int]]:
    files = [path.read_text().splitlines() for path in sorted(Path(notes).iterdir()) if path.name != "locks"]
    exclusion = prove_exclusion(Path(notes, "locks").read_text().splitlines(keepends=True))
    locks = {member: {lock: str(state.get(lock, 0)) for lock in LOCKS} for member, state in states.items()}
    violations = [*exclusion.violations, *prove_counters(exclusion, locks), *check_notes(files, states)]
    first = next(iter(states.values()))
    violations += [
        f"the state of member {name} differs from the others"
        for name, state in states.items()
        if state != first
    ]
    proven = {
        "acknowledged": sum(line.startswith(("ack ", "added ")) for lines in files for line in lines),
        "lock_sections": exclusion.entered,
        "compare_and_sets": sum(first.get(key, 0) for key in COUNTERS),
        "keys": len(first),
    }
    return violations, proven


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the test, print the results, and return the exit code: 1 for any violation."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.kill9", description=__doc__)
    parser.add_argument(
        "--kills", type=int, help="default: 60, and 16 with etcd or shards, where a restart takes seconds"
    )
    parser.add_argument("--log", choices=["etcd"])
    parser.add_argument(
        "--seed", type=int, default=0, help="for the choice of members and moments; 0: a new one"
    )
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--minutes", type=float, default=5.0, help="fail if it takes longer")
    parser.add_argument("--dir", default="/var/tmp")
    options = parser.parse_args(arguments)
    options.kills = options.kills or (16 if options.log or options.shards > 1 else 60)
    seed = options.seed or random.SystemRandom().randrange(1, 1 << 31)
    print(f"seed {seed}", flush=True)
    began = monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="coordlib-kill9-", dir=options.dir) as scratch,
        ExitStack() as stack,
    ):
        notes = os.path.join(scratch, "notes")
        os.mkdir(notes)
        etcd = stack.enter_context(EtcdCluster(directory=scratch)) if options.log else None
        settings: dict[str, Any] = {"session_ttl": SESSION_TTL_SECONDS}
        if etcd is not None:
            settings.update(log=etcd.url, data_dir=None, session_ttl=LONG_SESSION_TTL_SECONDS)
        if options.shards > 1:
            settings.update(shards=options.shards, session_ttl=LONG_SESSION_TTL_SECONDS)
        with Fleet(scratch, members=options.members, **settings) as fleet:
            killing = _Killing(fleet, notes, seed)
            shown = 0
            while killing.kills < options.kills and monotonic() - began < options.minutes * 60:
                killing.kill_some()
                if etcd is not None:
                    killing.disturb(etcd)
                if options.shards > 1:
                    killing.disturb_shard(options.shards)
                if killing.kills // 10 > shown:
                    shown = killing.kills // 10
                    print(
                        f"{monotonic() - began:6.0f} s  {killing.kills} kills, {killing.leader_kills} of leaders",
                        flush=True,
                    )
            kills = killing.kills
            errors = killing.finish()
            violations, proven = _prove(notes, killing.contents())
            killing.kill_all()
            violations += [f"after all were killed: {one}" for one in _prove(notes, killing.contents())[0]]
    if kills < options.kills:
        violations.append(f"only {kills} of {options.kills} kills in {options.minutes:g} minutes")
    result: dict[str, Any] = {
        "kills": killing.kills,
        "leader_kills": killing.leader_kills,
        "seed": seed,
        "seconds": round(monotonic() - began, 1),
        "start_s_longest": round(max(killing.start_seconds, default=0.0), 2),
        "errors_met": errors,
        **proven,
        "violations": len(violations),
    }
    if etcd is not None:
        result["etcd_faults"] = killing.etcd_faults
    if options.shards > 1:
        result["shard_faults"] = killing.shard_faults
    for violation in violations[:50]:
        print(f"VIOLATION: {violation}")
    print(
        f"{killing.kills} kills ({killing.leader_kills} of leaders): {proven['acknowledged']} acknowledged writes and "
        f"{proven['lock_sections']} lock sections checked on {options.members} members, {len(violations)} violations"
    )
    print(json.dumps({"machine": machine(), "kill9": result}), flush=True)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
