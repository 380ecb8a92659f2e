"""Run a scenario command by command. The invariants are checked after every turn of a process."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from typing import Any, Final

from coordlib.api.admin.members import _MembersBase
from coordlib.api.base import ABSENT, NOT_GIVEN
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.inspection import break_gen, locked_gen
from coordlib.api.locks.spec import lock_spec
from coordlib.api.maps.base import _MapBase
from coordlib.api.maps.sequential import _SequentialBase
from coordlib.config.model import Timing
from coordlib.errors import CoordError
from coordlib.machine import commands
from coordlib.machine.members import MemberRegistry
from coordlib.raft.messages import Entry
from coordlib.storage.records import SEGMENT_HEADER_SIZE
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.client_process import RunningOperation
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from tests.simulation.locks import attempt_gen
from tests.simulation.scenarios.assertions import Assertions, entries_text
from tests.simulation.scenarios.cluster import ScriptedCluster, ScriptedDisk, ScriptedMember, ScriptedNode
from tests.simulation.scenarios.network import KINDS, Envelope
from tests.simulation.scenarios.script import Command, Scenario, ScenarioError

__all__ = ["ScenarioRunner", "run_scenario"]

SETTLE_MS: Final = 20_000
_DURATION = re.compile(r"(\d+)(ms|s|m)?\Z")
_UNITS: Final = {None: 1, "ms": 1, "s": 1000, "m": 60_000}


def run_scenario(scenario: Scenario) -> ScenarioRunner:
    """
    Run a whole scenario.

    Raises:
        ScenarioError: A command or an assertion failed, or an invariant was violated. The message gives the file, the
            line, and the state of all nodes.
    """
    runner = ScenarioRunner()
    try:
        for command in scenario.commands:
            try:
                runner.do(command)
            except (AssertionError, CoordError, LookupError, TypeError, ValueError, OSError) as error:
                kind = "" if isinstance(error, ScenarioError) else f"{type(error).__name__}: "
                raise ScenarioError(
                    f"{scenario.name}.txt:{command.line}: {command.text}\n  {kind}{error}\n{runner.table()}"
                ) from error
    finally:
        runner.close()
    return runner


def _milliseconds(text: str) -> int:
    match = _DURATION.match(text)
    if match is None:
        raise ScenarioError(f"not a duration: {text!r}; write 50ms or 3s")
    return int(match[1]) * _UNITS[match[2]]


class ScenarioRunner(Assertions):
    """Runs one scenario. Each command `X` is implemented by the method `do_X`."""

    def __init__(self) -> None:
        super().__init__()
        self._stored_messages: dict[str, list[Envelope]] = {}
        self._backups: dict[str, ScriptedDisk] = {}
        self._serial = 0

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.__exit__()

    def do(self, command: Command) -> None:
        method = getattr(self, f"do_{command.name.replace('-', '_')}", None)
        if method is None:
            raise ScenarioError(f"unknown command: {command.name}")
        cluster = self._cluster
        if cluster is not None and cluster.unexpected_errors and command.words[:1] != ("stopped",):
            name, error = next(iter(cluster.unexpected_errors.items()))
            raise ScenarioError(f"{name} stopped unexpectedly ({error.code}): {error}")
        words, name = list(command.words), ""
        if len(words) > 2 and words[-2] == "as":
            name = words[-1]
            if name in self.operations or name in self._stored_messages:
                raise ScenarioError(f"the name {name} is already used")
            del words[-2:]
        if command.name in _NAMED:
            method(words, command.options, name)
        else:
            if name:
                raise ScenarioError(f"`{command.name}` has no result to name with `as`")
            method(words, command.options)
        self.cluster.run_automatic()

    # -- processes and messages

    def _up(self, name: str) -> ScriptedNode:
        process = self.node(name)
        if not process.is_up:
            raise ScenarioError(f"{name} is down")
        return process

    def table(self) -> str:
        """Return the state of all nodes and the messages in transit, as text."""
        cluster = self._cluster
        if cluster is None:
            return "  nothing was started"
        rows = [("node", "role", "term", "vote", "follows", "commit", "applied", "log")]
        for name in cluster.members:
            process = cluster.processes.get(name)
            if not isinstance(process, ScriptedMember):
                rows.append((name, "not started", "", "", "", "", "", ""))
                continue
            raft = process.raft
            if raft is None:
                rows.append((name, "not formed" if process.is_up else "down", "", "", "", "", "", ""))
                continue
            log = raft.log
            role = raft.role.name.lower() if process.is_up else "down"
            indexes = range(log.start_index + 1, log.last_index + 1)  # the member may be down, and unable to read them
            text = entries_text([Entry(log.term_at(index), index, 0, b"") for index in indexes])
            if log.start_index:
                text = f"({log.start_index}@{log.start_term}) {text}"
            numbers = (str(raft.commit_index), str(process.machine.applied_index))
            rows.append((name, role, str(raft.term), raft.vote or "-", raft.leader or "-", *numbers, text))
        widths = [max(len(row[column]) for row in rows) for column in range(8)]
        lines = ["  " + "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in rows]
        lines += [
            f"  {name} stopped: {error}"
            for name, error in {**self.expected_errors, **cluster.unexpected_errors}.items()
        ]
        lines += [f"  cut: {one} -> {other}" for one, other in sorted(cluster.cut_pairs)]
        lines += [f"  in transit: {envelope}" for envelope in cluster.in_transit[:20]]
        return "\n".join(line.rstrip() for line in lines)

    # -- setup

    def do_nodes(self, words: list[str], options: dict[str, str]) -> None:
        flags = {"sessions", "lease", "sealed", "unstarted"}
        names = [word for word in words if word not in flags]
        timing = Timing(
            session_ttl_ms=_milliseconds(options.get("ttl", "10s")),
            request_timeout_ms=_milliseconds(options.get("timeout", "10s")),
        )
        cluster = ScriptedCluster(
            names,
            timing=timing,
            is_sealed="sealed" in words,
            reads_by_lease="lease" in words,
            segment_size_bytes=int(options.get("segment", 64 * 1024)),
            chunk_size_bytes=int(options.get("chunk", 256 * 1024)),
            has_sessions="sessions" in words,
        )
        cluster.__enter__()
        self._cluster = cluster
        if "unstarted" in words:
            return
        for name in names:
            cluster.start_member(name)
        cluster.run_automatic()
        if not all(process.kernel.is_formed for process in cluster.running_members):
            raise ScenarioError("the cluster did not form")
        leader = options.get("leader")
        if leader is None:
            return
        self.do_elect([leader], {})
        if cluster.has_sessions:
            self._wait(
                "all processes have a session",
                3000,
                lambda: all(p.client.kernel.has_usable_leader for p in cluster.running_nodes),
            )
        self._run_briefly()

    def _run_briefly(self) -> None:
        """Deliver all messages, and let 30 ms pass."""
        self.cluster.run_until(30)

    def _wait(self, condition: str, duration_ms: int, until: Callable[[], bool]) -> None:
        if not self.cluster.run_until(duration_ms, until):
            raise ScenarioError(f"did not happen within {duration_ms} ms: {condition}")

    def do_client(self, words: list[str], options: dict[str, str]) -> None:
        name, *members = words
        self.cluster.start_client(name, [self.cluster.members[member] for member in members])

    def do_allow(self, words: list[str], options: dict[str, str]) -> None:
        self.cluster.allowed_counters.update(words)

    def do_election_timeouts(self, words: list[str], options: dict[str, str]) -> None:
        self.cluster.election_timeouts[words[0]] = [_milliseconds(word) for word in words[1:]]

    def do_secret(self, words: list[str], options: dict[str, str]) -> None:
        """
        `secret n1 other|same`: choose the cluster secret that n1 will use when it next starts.

        `other` gives n1 the wrong secret, and `same` restores the correct one.
        """
        self.cluster.secrets.pop(words[0], None)
        if words[1] != "same":
            self.cluster.secrets[words[0]] = words[1]

    # -- processes

    def do_start(self, words: list[str], options: dict[str, str]) -> None:
        name, *flags = words
        process = self.cluster.processes.get(name)
        if process is not None and process.is_up:
            raise ScenarioError(f"{name} is already running")
        self.expected_errors.pop(name, None)
        try:
            self.cluster.start_member(name, bootstrap="bootstrap" in flags)
        except CoordError as error:
            self.cluster.unexpected_errors[name] = error

    do_restart = do_start

    def do_crash(self, words: list[str], options: dict[str, str]) -> None:
        """
        `crash n1 [n2] [lose|keep|tear]`: cut the power to the named processes.

        Unsynced writes are lost by default. `keep` preserves them, and `tear` preserves the first half of each.

        `crash n1 before|after OPERATION` delays the crash until just before or after n1 next performs that operation.
        """
        cluster = self.cluster
        if words[-1] in ("lose", "keep", "tear"):
            cluster.unsynced_data = words.pop()
        else:
            cluster.unsynced_data = "lose"
        if len(words) == 3 and words[1] in ("before", "after"):
            disk = cluster.disks[self._up(words[0]).name]
            assert isinstance(disk, ScriptedDisk)
            disk.stop_at(words[1], words[2])
            return
        for name in words:
            self._up(name).crash()

    def do_kill(self, words: list[str], options: dict[str, str]) -> None:
        for name in words:
            process = self._up(name)
            if isinstance(process, ScriptedMember):
                process.kill()
            else:
                process.crash()

    def do_pause(self, words: list[str], options: dict[str, str]) -> None:
        for name in words:
            self._up(name).is_paused = True

    def do_resume(self, words: list[str], options: dict[str, str]) -> None:
        """Resume paused processes, and let them handle their pending input and overdue timers."""
        for name in words:
            process = self._up(name)
            process.is_paused = False
            process.turn()

    # -- disks

    def do_wipe(self, words: list[str], options: dict[str, str]) -> None:
        self._replace_disk(words[0], ScriptedDisk())

    def do_backup(self, words: list[str], options: dict[str, str]) -> None:
        self._backups[words[1]] = self._copy_of(words[0])

    def do_put_back(self, words: list[str], options: dict[str, str]) -> None:
        self._replace_disk(words[0], self._backups[words[1]])

    def do_swap(self, words: list[str], options: dict[str, str]) -> None:
        one, other = self._copy_of(words[0]), self._copy_of(words[1])
        self._replace_disk(words[0], other)
        self._replace_disk(words[1], one)

    def _copy_of(self, name: str) -> ScriptedDisk:
        disk = self.cluster.disks[name].clone()
        disk.__class__ = ScriptedDisk  # safe because the subclass's attributes have class-level defaults
        assert isinstance(disk, ScriptedDisk)
        return disk

    def _replace_disk(self, name: str, disk: ScriptedDisk) -> None:
        process = self.cluster.processes.get(name)
        if process is not None and process.is_up:
            raise ScenarioError(f"{name} is running: stop it first")
        self.cluster.disks[name] = disk
        self.cluster.damaged.add(name)

    def do_damage(self, words: list[str], options: dict[str, str]) -> None:
        """
        `damage n1 log|snapshot|identity first|middle|last`: flip a bit in one of n1's files.

        The last two arguments select the file and the approximate position of the bit.
        """
        name, kind, place = words
        disk = self.cluster.disks[name]
        endings = {"log": ".log", "snapshot": ".snap", "identity": "identity"}
        paths = self._written_logs(disk) if kind == "log" else disk.paths()
        paths = [path for path in paths if path.endswith(endings[kind])]
        if not paths:
            raise ScenarioError(f"{name} has no {kind}: {disk.paths()}")
        content = disk.content(paths[-1]).rstrip(b"\0")
        offset = {"first": len(content) // 4, "middle": len(content) // 2, "last": len(content) - 1}[place]
        disk.flip_bit(paths[-1], offset, 2)
        self.cluster.damaged.add(name)

    def do_lose(self, words: list[str], options: dict[str, str]) -> None:
        """`lose n1`: erase all records in the member's last log file, even though they were synced."""
        disk = self._copy_of(words[0])
        path = self._written_logs(disk)[-1]
        disk.overwrite(path, SEGMENT_HEADER_SIZE, bytes(len(disk.content(path)) - SEGMENT_HEADER_SIZE))
        self._replace_disk(words[0], disk)

    @staticmethod
    def _written_logs(disk: SimulatedFileSystem) -> list[str]:
        """Return the paths of the log files, except for the last one, which is empty."""
        return [path for path in disk.paths() if path.endswith(".log")][:-1]

    def do_fail(self, words: list[str], options: dict[str, str]) -> None:
        """
        `fail n1 OPERATION [always]`: inject a disk error the next time n1 performs OPERATION.

        With `always`, the operation fails every time.
        """
        name, operation, *rest = words
        self.cluster.fail_disk(name, operation, is_sticky=rest == ["always"])

    def do_fill(self, words: list[str], options: dict[str, str]) -> None:
        """`fill n1`: leave no free space on the member's disk."""
        disk = self.cluster.disks[words[0]]
        disk.capacity = disk.used()

    def do_repair(self, words: list[str], options: dict[str, str]) -> None:
        self.cluster.disks[words[0]].heal()
        self.cluster.disks[words[0]].capacity = None

    # -- the network

    def do_deliver(self, words: list[str], options: dict[str, str]) -> None:
        if words == ["all"]:
            self.cluster.deliver_all()
            return
        found = self.select(words, options)
        passing = [envelope for envelope in found if self.cluster.can_pass(envelope)]
        if not passing:
            raise ScenarioError(f"the connection is cut, or the receiver is down: {found[0]}")
        self.cluster.deliver(passing)

    def do_burst(self, words: list[str], options: dict[str, str]) -> None:
        """`burst n1`: deliver all messages that are in transit to n1 as a single batch."""
        passing = [envelope for envelope in self.select(["*", words[0]], {}) if self.cluster.can_pass(envelope)]
        self.cluster.deliver(passing, is_together=True)

    def do_drop(self, words: list[str], options: dict[str, str]) -> None:
        for envelope in self.select(words, options, may_be_empty=words == ["all"]):
            self.cluster.in_transit.remove(envelope)

    def do_duplicate(self, words: list[str], options: dict[str, str]) -> None:
        for envelope in self.select(words, options):
            self.cluster.in_transit.append(copy(envelope))

    def do_keep(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`keep FROM TO KIND as x`: remove messages from the network and store them for `replay x`."""
        found = self.select(words, options)
        self._stored_messages[name] = found
        for envelope in found:
            self.cluster.in_transit.remove(envelope)

    def do_copy(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`copy FROM TO KIND as x`: store messages for `replay x`, but also leave them in transit."""
        self._stored_messages[name] = self.select(words, options)

    def do_replay(self, words: list[str], options: dict[str, str]) -> None:
        for envelope in self._stored_messages[words[0]]:
            if not envelope.to.process.is_up:
                raise ScenarioError(f"the receiver is no longer running: {envelope}")
            self.cluster.deliver([copy(envelope)])

    def do_garble(self, words: list[str], options: dict[str, str]) -> None:
        """`garble FROM TO KIND`: flip a bit in each matching message."""
        for envelope in self.select(words, options):
            frame = bytearray(envelope.event.frame)
            frame[-1] ^= 1
            envelope.event = envelope.event._replace(frame=bytes(frame))

    def do_reverse(self, words: list[str], options: dict[str, str]) -> None:
        """Reverse the order of the messages in transit."""
        self.cluster.in_transit.reverse()

    def do_shuffle(self, words: list[str], options: dict[str, str]) -> None:
        random.Random(int(words[0])).shuffle(self.cluster.in_transit)

    def do_manual(self, words: list[str], options: dict[str, str]) -> None:
        if not set(words) <= KINDS:
            raise ScenarioError(f"unknown message kind; choose from {', '.join(sorted(KINDS))}")
        self.cluster.automatic.difference_update(words)

    def do_automatic(self, words: list[str], options: dict[str, str]) -> None:
        self.cluster.automatic.update(words)

    def do_cut(self, words: list[str], options: dict[str, str]) -> None:
        """Block traffic in both directions (`cut a b`, `cut a b | c d`) or in one direction (`cut a -> b`)."""
        if "->" in words:
            middle = words.index("->")
            pairs = [(a, b) for a in words[:middle] for b in words[middle + 1 :]]
        else:
            middle = words.index("|") if "|" in words else 1
            rest = words[middle + 1 :] if "|" in words else words[1:]
            pairs = [pair for a in words[:middle] for b in rest for pair in ((a, b), (b, a))]
        for one, other in pairs:
            self._check_names(one, other)
            self.cluster.cut_pairs.add((one, other))

    def _check_names(self, *names: str) -> None:
        for name in names:
            if name not in self.cluster.clocks:
                raise ScenarioError(f"no such process: {name}")

    def do_isolate(self, words: list[str], options: dict[str, str]) -> None:
        for name in words:
            self._check_names(name)
            self.do_cut([name, "|", *[other for other in self.cluster.clocks if other != name]], {})

    def do_heal(self, words: list[str], options: dict[str, str]) -> None:
        """Restore all cut connections, or only those between two processes."""
        if words:
            one, other = words
            self.cluster.cut_pairs -= {(one, other), (other, one)}
        else:
            self.cluster.cut_pairs.clear()

    def do_reset(self, words: list[str], options: dict[str, str]) -> None:
        """Close and reopen the connections between two processes. Messages in transit may still arrive."""
        one, other = (self._up(name) for name in words[:2])
        for here, there in ((one, other), (other, one)):
            for wire in list(here.transport.wires.values()):
                if wire.listener is there.transport:
                    here.transport.lose(wire)

    # -- time

    def do_tick(self, words: list[str], options: dict[str, str]) -> None:
        names = list(self.cluster.clocks) if words[0] == "all" else [words[0]]
        for name in names:
            self._check_names(name)
            self.cluster.advance(name, _milliseconds(words[1]))

    def do_sleep(self, words: list[str], options: dict[str, str]) -> None:
        """Advance the clock without running the process, as on a suspended or overloaded machine."""
        self._check_names(words[0])
        self.cluster.advance(words[0], _milliseconds(words[1]), is_asleep=True)

    def do_wake(self, words: list[str], options: dict[str, str]) -> None:
        """Run the named processes, so that they handle their pending input and overdue timers."""
        for name in words:
            self._up(name).turn()

    def do_run(self, words: list[str], options: dict[str, str]) -> None:
        self.cluster.run_until(_milliseconds(words[0]))

    # -- elections

    def do_elect(self, words: list[str], options: dict[str, str]) -> None:
        """`elect n1 [by n2 n3]`: make n1 the leader. With `by`, only the listed members are asked for their votes."""
        process = self.member(words[0])
        for _ in range(3):  # the first attempt may only teach the candidate the current term
            self.do_attempt(words, options)
            if not process.is_up or process.is_leader:
                break
        if not process.is_up or not process.is_leader:
            raise ScenarioError(f"{words[0]} was not elected")

    def do_attempt(self, words: list[str], options: dict[str, str]) -> None:
        """`attempt n1 [by n2 n3]`: hold an election as `elect` does, but allow the candidate to lose."""
        cluster = self.cluster
        name = words[0]
        voters = words[2:] if words[1:2] == ["by"] else [n for n in cluster.members if n != name]
        self._check_names(*voters)
        self.do_free([other for other in cluster.members if other != name], {})
        self.do_campaign([name], {})
        while True:
            envelopes = [
                x
                for x in cluster.in_transit
                if cluster.can_pass(x)
                and (
                    (x.sender == name and x.receiver in voters and x.kind in ("prevote", "vote"))
                    or (x.receiver == name and x.sender in voters and x.kind in ("prevote-reply", "vote-reply"))
                )
            ]
            if not envelopes:
                return
            cluster.deliver(envelopes[:1])

    def do_free(self, words: list[str], options: dict[str, str]) -> None:
        """
        `free n2 n3`: advance these members' clocks until they are willing to vote for a new leader.

        The clocks stop before the members would start an election themselves.
        """
        cluster = self.cluster
        for process in cluster.running_members:
            raft = process.raft
            if process.name in words and raft is not None and not raft.is_leader:
                process.turn()
                left = raft.deadline - process.clock() - 1
                cluster.advance(process.name, max(0, min(cluster.timing.election_ms_min, left)))

    def do_campaign(self, words: list[str], options: dict[str, str]) -> None:
        """`campaign n1`: advance n1's clock until it asks for pre-votes, and leave those requests in transit."""
        process = self.member(words[0])
        raft = process.raft
        if raft is None or raft.is_leader:
            raise ScenarioError(f"{words[0]} cannot campaign")
        before = raft.counters.get("pre_campaigns", 0)
        for _ in range(100):
            process.turn()
            if raft.counters.get("pre_campaigns", 0) > before or not process.is_up:
                return
            self.cluster.advance(process.name, max(1, raft.deadline - process.clock()))
        raise ScenarioError(f"{words[0]} did not start a campaign")

    def do_transfer(self, words: list[str], options: dict[str, str]) -> None:
        leader = self.member(words[0])
        if leader.raft is None or not leader.raft.transfer_leadership(words[1]):
            raise ScenarioError(f"{words[0]} cannot transfer its leadership")
        leader.turn()

    # -- writing and reading

    def do_append(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`append n1 [count=N] [size=N] [as p1]`: propose entries that do not change the state."""
        leader = self.member(words[0])
        raft = leader.raft
        if raft is None:
            raise ScenarioError(f"{words[0]} has not formed a cluster")
        for _ in range(int(options.get("count", 1))):
            self._serial += 1
            # The state machine refuses to record a disk for an unknown member. The serial makes each entry unique.
            body = MemberRegistry.record_disk.encode(f"none-{self._serial}", bytes(int(options.get("size", 16))))
            entry = raft.propose(commands.pack_entry(leader.machine.elapsed_ms, 0, 0, 0, body))
        if name:
            self.operations[name] = (entry.term, entry.index)
        if not options.get("later"):
            leader.turn()

    def _begin(self, process: ScriptedNode, generator: Any, name: str) -> None:
        operation = process.client.start_operation(generator)
        self._serial += 1
        self.operations[name or f"({self._serial})"] = operation
        process.turn()

    def _map(self, node: str, options: dict[str, str]) -> _MapBase:
        process = self._up(node)
        if "timeout" in options:
            return _MapBase(ImpatientNode(process.clock, _milliseconds(options["timeout"])), "m")
        return _MapBase(process.client, "m")

    def _guard(self, options: dict[str, str]) -> Any:
        if "guard" not in options:
            return NOT_GIVEN
        grant = self.operations[options["guard"]].result
        if not isinstance(grant, Acquisition):
            raise ScenarioError(f"{options['guard']} has no grant")
        return grant

    def do_put(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`put n1 key value [guard=a1] [timeout=3s] [as p1]`: start writing a key."""
        node, key, value = words
        generator = self._map(node, options)._put_gen(key, value, self._guard(options))
        self._begin(self._up(node), generator, name)

    def do_insert(self, words: list[str], options: dict[str, str], name: str) -> None:
        """
        `insert n1 key value`: start inserting a key.

        An insert fails if the key exists, so scripts use it to detect a request that is executed twice.
        """
        node, key, value = words
        self._begin(self._up(node), self._map(node, options)._insert_gen(key, value), name)

    def do_swap_value(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`swap-value n1 key old new`: start a compare-and-set of a key. The value `none` stands for a missing key."""
        node, key, old, new = words
        values = [ABSENT if value == "none" else value for value in (old, new)]
        self._begin(self._up(node), self._map(node, options)._compare_and_set_gen(key, values[0], values[1]), name)

    def do_delete(self, words: list[str], options: dict[str, str], name: str) -> None:
        self._begin(self._up(words[0]), self._map(words[0], options)._delete_gen(words[1]), name)

    def do_read(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`read n1 key [sequential] [as r1]`: start reading a key."""
        node, key, *rest = words
        place = _SequentialBase(self._up(node).client, "m") if rest == ["sequential"] else self._map(node, options)
        self._begin(self._up(node), place._get_gen(key, None), name)

    def do_cancel(self, words: list[str], options: dict[str, str]) -> None:
        operation = self.operations[words[0]]
        if not isinstance(operation, RunningOperation):
            raise ScenarioError(f"{words[0]} cannot be cancelled")
        operation.cancel()
        self.node(operation.process.name).turn()

    # -- sessions and locks

    def do_open(self, words: list[str], options: dict[str, str]) -> None:
        for name in words:
            process = self._up(name)
            process.client.kernel.open_session(process.clock())
            process.turn()

    def do_close(self, words: list[str], options: dict[str, str]) -> None:
        """Begin a clean shutdown: close the session, then hand over the leadership."""
        process = self._up(words[0])
        for kernel in (process.client.kernel, process.kernel):
            kernel.begin_close(process.clock(), process.clock() + 5000)
        process.turn()

    def do_leave(self, words: list[str], options: dict[str, str]) -> None:
        """Continue a clean shutdown, and stop the process if the shutdown is complete."""
        process = self._up(words[0])
        has_left = all(kernel.has_left(process.clock()) for kernel in (process.client.kernel, process.kernel))
        process.turn()
        if has_left:
            self.do_kill(words, {})

    def do_acquire(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`acquire n1 lock [timeout=5s] [as a1]`: start acquiring a lock. With `timeout=0`, do not wait for it."""
        node, lock_name = words
        process = self._up(node)
        timeout = _milliseconds(options["timeout"]) / 1000 if "timeout" in options else None
        self._begin(process, attempt_gen(process.client, lock_name, timeout), name)

    def do_release(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`release a1 [as p1]`: start releasing the lock that was acquired by the operation named a1."""
        operation = self.operations[words[0]]
        grant = operation.result
        if not isinstance(grant, Acquisition):
            raise ScenarioError(f"{words[0]} has no grant")
        self._begin(self._up(operation.process.name), grant.release_gen(), name)

    def do_locked(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`locked n1 lock [as q1]`: start a linearizable query of whether a lock is held."""
        process = self._up(words[0])
        self._begin(process, locked_gen(lock_spec(process.client, words[1])), name)

    def do_seize(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`seize n1 lock [as s1]`: start breaking a lock by force."""
        process = self._up(words[0])
        self._begin(process, break_gen(lock_spec(process.client, words[1]), timeout=None, force=True), name)

    # -- membership

    def do_add_member(self, words: list[str], options: dict[str, str], name: str) -> None:
        """`add-member n1 n4 [as m1]`: start adding a member. It is never started, so the change does not finish."""
        process = self._up(words[0])
        added = {words[1]: f"memory://{words[1]}"}
        change = _MembersBase(process.client)._change_gen(add=added, remove=(), learner=False, timeout=0)
        self._begin(process, change, name)

    # -- snapshots

    def do_snapshot(self, words: list[str], options: dict[str, str]) -> None:
        """`snapshot n1 [retain=N]`: take a snapshot, and compact the log except for its last N entries."""
        process = self.member(words[0])
        if not process.kernel.is_formed:
            raise ScenarioError(f"{words[0]} has not formed a cluster")
        group, log, usual = process.kernel.group, process.kernel.raft_log, process.cluster.tuning

        def count() -> int:
            return sum(event.name == "snapshot.taken" for event in process.events)

        before = count()
        group.tuning = log.tuning = replace(
            usual, snapshot_entries=0, snapshot_log_size_bytes=0, entries_retained=int(options.get("retain", 0))
        )
        group._housekeeping_timer.set(0)
        while process.is_up and count() == before:
            process._turn_once()
        group.tuning = log.tuning = usual
        process.turn()

    # -- assertions and the final check

    def do_assert(self, words: list[str], options: dict[str, str]) -> None:
        self.check(words, options)

    def do_settle(self, words: list[str], options: dict[str, str]) -> None:
        """
        `settle [without n3]`: repair all faults, and check that the cluster recovers.

        All members must follow the same leader and have identical logs. They must then commit a new entry. Members
        listed after `without` are stopped and excluded from the check.
        """
        cluster = self.cluster
        gone = words[1:] if words[:1] == ["without"] else []
        cluster.heal()
        for name in cluster.members:
            process = cluster.processes.get(name)
            if name in gone:
                if process is not None and process.is_up:
                    self.do_kill([name], {})
            elif process is None or not process.is_up:
                cluster.start_member(name)
        for node in cluster.running_nodes:
            node.is_paused = False
            node.turn()
        self._wait("all members follow one leader and have equal logs", SETTLE_MS, self._all_agree)
        leader = cluster.leader
        assert isinstance(leader, ScriptedMember)
        self.do_append([leader.name], {}, "(last)")
        self._wait(
            "all members apply a new entry",
            SETTLE_MS,
            lambda: self.outcome("(last)")[0] == "ok" and self._all_agree(),
        )
        if cluster.unexpected_errors:
            name, error = next(iter(cluster.unexpected_errors.items()))
            raise ScenarioError(f"{name} stopped although there were no faults: {error}")
        self.assert_equal("all")
        cluster.invariants.finish(cluster.running_members)

    def _all_agree(self) -> bool:
        members = self.cluster.running_members
        rafts = [process.raft for process in members]
        leaders = [raft for raft in rafts if raft is not None and raft.is_leader]
        if len(leaders) != 1:
            return False
        leader = leaders[0]
        last = leader.last_index
        return all(
            raft is not None
            and raft.leader == leader.node_id
            and raft.term == leader.term
            and raft.last_index == raft.commit_index == process.machine.applied_index == last
            and not raft.is_barred
            for raft, process in zip(rafts, members, strict=True)
        )


_NAMED: Final = {
    *("append", "put", "insert", "swap-value", "delete", "read"),
    *("acquire", "release", "locked", "seize", "add-member", "keep", "copy"),
}
