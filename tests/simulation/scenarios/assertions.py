"""The `assert` commands of the scenario language. Each failure shows the expected and the actual value."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any, Final

from coordlib.api.base import encode_name
from coordlib.api.encoding.codec import CANONICAL, encode_key
from coordlib.api.locks.acquisition import Acquisition
from coordlib.errors import CoordError, DefiniteError, IndeterminateError
from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.operations.request import SessionState
from coordlib.storage.base import RecoveredGroup
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.simulation.unencrypted import CLUSTER
from tests.simulation.scenarios.cluster import ScriptedClient, ScriptedCluster, ScriptedMember, ScriptedNode
from tests.simulation.scenarios.network import KINDS, Envelope
from tests.simulation.scenarios.script import ScenarioError

__all__ = ["Assertions", "durable"]

_COMPARISONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "=": operator.eq,
    "!=": operator.ne,
    ">": operator.gt,
    ">=": operator.ge,
    "<": operator.lt,
    "<=": operator.le,
}


def durable(member: ScriptedMember) -> RecoveredGroup | None:
    """Return the log that the member would recover after a power cut now."""
    disk = member.fs.clone()
    disk.crash_with(lambda change: [], lambda: False)
    storage = SegmentStorage(
        disk,
        "/data",
        node_id=member.name,
        cluster_name=CLUSTER,
        new_disk_id=b"\1" * 16,
        segment_size_bytes=member.cluster.segment_size_bytes,
        fill_size_bytes=1024,
    )
    try:
        return storage.open().groups.get(0)
    finally:
        storage.close()


def entries_text(entries: Any) -> str:
    """
    Format log entries as `index@term`, for example `1@1 2@1`.

    Three or more consecutive entries with the same term are shortened to a range, such as `1..9@1`.
    """
    runs: list[list[int]] = []
    for entry in entries:
        if runs and runs[-1][2] == entry.term and runs[-1][1] == entry.index - 1:
            runs[-1][1] = entry.index
        else:
            runs.append([entry.index, entry.index, entry.term])
    return (
        " ".join(f"{a}@{t}" if a == b else f"{a}@{t} {b}@{t}" if b == a + 1 else f"{a}..{b}@{t}" for a, b, t in runs)
        or "empty"
    )


def _expand(words: list[str]) -> list[str]:
    """Expand ranges: `1..3@2` becomes `1@2 2@2 3@2`."""
    out: list[str] = []
    for word in words:
        span, at, term = word.partition("@")
        first, dots, last = span.partition("..")
        if at and dots:
            out += [f"{index}@{term}" for index in range(int(first), int(last) + 1)]
        else:
            out.append(word)
    return out


class Assertions:
    """
    Evaluates a scenario's `assert` commands.

    `assert X ...` normally calls the method `assert_X`. A script can also name an operation, as in `put ... as p1`.
    `assert p1 ...` then checks the result of that operation.
    """

    def __init__(self) -> None:
        self._cluster: ScriptedCluster | None = None
        self.operations: dict[str, Any] = {}  # name -> Operation, or (term, index) of a proposed entry
        self.expected_errors: dict[str, CoordError] = {}  # errors that a scenario asserted, by process
        self.codec = CANONICAL

    @property
    def cluster(self) -> ScriptedCluster:
        if self._cluster is None:
            raise ScenarioError("the first command must be `nodes`")
        return self._cluster

    def member(self, name: str) -> ScriptedMember:
        process = self.cluster.processes.get(name)
        if not isinstance(process, ScriptedMember):
            raise ScenarioError(f"no such member: {name}")
        return process

    def node(self, name: str) -> ScriptedNode:
        process = self.cluster.processes.get(name)
        if not isinstance(process, ScriptedMember | ScriptedClient):
            raise ScenarioError(f"no such process: {name}")
        return process

    def select(self, words: Sequence[str], options: dict[str, str], *, may_be_empty: bool = False) -> list[Envelope]:
        """
        Return the messages in transit that a script command selects, oldest first.

        The syntax of a selection is `FROM TO [KIND] [N|last] [term=N]`.
        """
        words = list(words)
        if words == ["all"]:
            words = ["*", "*"]
        if len(words) < 2:
            raise ScenarioError("a selection needs a sender and a receiver; * matches any process")
        sender, receiver, *rest = words
        kind = rest.pop(0) if rest and rest[0] in KINDS else ""
        found = [
            envelope
            for envelope in self.cluster.in_transit
            if sender in ("*", envelope.sender)
            and receiver in ("*", envelope.receiver)
            and (envelope.kind == kind if kind else True)
        ]
        if "term" in options:
            found = [x for x in found if getattr(x.message, "term", None) == int(options["term"])]
        if not found and not may_be_empty:
            raise ScenarioError(f"no {kind or 'message'} from {sender} to {receiver} is in transit")
        if rest:
            found = found[-1:] if rest[0] == "last" else found[: int(rest[0])]
            wanted = 1 if rest[0] == "last" else int(rest[0])
            if len(found) < wanted and not may_be_empty:
                raise ScenarioError(f"only {len(found)} such messages are in transit")
        return found

    def check(self, words: list[str], options: dict[str, str]) -> None:
        if not words:
            raise ScenarioError("`assert` needs something to check")
        if words[0] in self.operations:
            self._outcome(words[0], words[1:])
            return
        assertion = getattr(self, f"assert_{words[0].replace('-', '_')}", None)
        if assertion is None:
            raise ScenarioError(f"no such assertion or operation: {words[0]}")
        assertion(*words[1:], **options)

    def _equal(self, subject: str, expected: Any, seen: Any) -> None:
        if expected != seen:
            raise ScenarioError(f"{subject}: expected {expected}, seen {seen}")

    def _compare(self, subject: str, words: tuple[str, ...], seen: int) -> None:
        sign, number = ("=", words[0]) if len(words) == 1 else (words[0], words[1])
        if not _COMPARISONS[sign](seen, int(number)):
            raise ScenarioError(f"{subject}: expected {sign} {number}, seen {seen}")

    def _raft(self, name: str) -> Any:
        raft = self.member(name).raft
        if raft is None:
            raise ScenarioError(f"{name} has not formed a cluster")
        return raft

    def _leader(self) -> ScriptedMember:
        leader = self.cluster.leader
        if not isinstance(leader, ScriptedMember):
            raise ScenarioError("there is no leader")
        return leader

    # -- consensus

    def assert_leader(self, name: str, **options: str) -> None:
        raft = self._raft(name)
        self._equal(f"role of {name}", "LEADER", raft.role.name)
        if "term" in options:
            self._equal(f"term of {name}", int(options["term"]), raft.term)

    def assert_no(self, role: str, *names: str) -> None:
        self._equal("role after `no`", "leader", role)
        leaders = [p.name for p in self.cluster.running_members if p.is_leader]
        self._equal("leaders", [], [name for name in leaders if not names or name in names])

    def assert_role(self, name: str, role: str) -> None:
        self._equal(f"role of {name}", role.upper().replace("-", "_"), self._raft(name).role.name)

    def assert_follows(self, name: str, leader: str) -> None:
        self._equal(f"leader of {name}", "" if leader == "nobody" else leader, self._raft(name).leader)

    def assert_term(self, name: str, *number: str) -> None:
        self._compare(f"term of {name}", number, self._raft(name).term)

    def assert_vote(self, name: str, vote: str) -> None:
        self._equal(f"vote of {name}", "" if vote == "nobody" else vote, self._raft(name).vote)

    def assert_durable_vote(self, name: str, vote: str, **options: str) -> None:
        group = durable(self.member(name))
        known = tuple(group.hard_state) if group is not None and group.hard_state.term else "none"
        expected = "none" if vote == "none" else (int(options["term"]), "" if vote == "nobody" else vote)
        self._equal(f"vote on the disk of {name}", expected, known)

    def assert_committed(self, name: str, *number: str) -> None:
        self._compare(f"commit index of {name}", number, self._raft(name).commit_index)

    def assert_applied(self, name: str, *number: str) -> None:
        seen = self.member(name).machine.applied_index
        self._compare(f"applied index of {name}", number, seen)

    def assert_log(self, name: str, *words: str, **options: str) -> None:
        log = self._raft(name).log
        seen = log.slice(log.start_index, log.last_index)
        if "start" in options:
            self._equal(f"start of the log of {name}", int(options["start"]), log.start_index)
        expected = [] if words == ("empty",) else _expand(list(words))
        if expected != [f"{entry.index}@{entry.term}" for entry in seen]:
            raise ScenarioError(f"log of {name}: expected {' '.join(words)}, seen {entries_text(seen)}")

    def assert_last(self, name: str, last: str) -> None:
        log = self._raft(name).log
        self._equal(f"last entry of {name}", last, f"{log.last_index}@{log.last_term}")

    def assert_durable(self, name: str, *words: str) -> None:
        group = durable(self.member(name))
        seen = [] if group is None else group.entries
        expected = [] if words == ("empty",) else _expand(list(words))
        if expected != [f"{entry.index}@{entry.term}" for entry in seen]:
            raise ScenarioError(f"log on the disk of {name}: expected {' '.join(words)}, seen {entries_text(seen)}")

    def assert_match(self, leader: str, follower: str, *number: str) -> None:
        view = self._raft(leader).progress[follower]
        self._compare(f"match index of {follower} on {leader}", number, view.match)

    def assert_next(self, leader: str, follower: str, *number: str) -> None:
        view = self._raft(leader).progress[follower]
        self._compare(f"next index of {follower} on {leader}", number, view.next)

    def assert_progress(self, leader: str, follower: str, state: str) -> None:
        view = self._raft(leader).progress[follower]
        self._equal(f"progress of {follower} on {leader}", state.upper(), view.state.name)

    def assert_start(self, name: str, *number: str) -> None:
        self._compare(f"start of the log of {name}", number, self._raft(name).log.start_index)

    def assert_snapshot(self, name: str, *number: str) -> None:
        self._compare(f"snapshot of {name}", number, self._raft(name).log.snapshot.index)

    def assert_barred(self, name: str, is_barred: str = "yes") -> None:
        self._equal(f"whether {name} is barred", is_barred == "yes", self._raft(name).is_barred)

    def assert_equal(self, *names: str) -> None:
        members = [self.member(name) for name in names] if names != ("all",) else self.cluster.running_members
        seen = {
            (p.raft.log.last_index, p.raft.log.last_term, p.machine.applied_index)
            for p in members
            if p.raft is not None
        }
        self._equal("number of different logs", 1, len(seen))
        self._equal("number of different states", 1, len({p.machine.digest() for p in members}))

    # -- messages in transit, and counters

    def assert_pending(self, *words: str, **options: str) -> None:
        *selection, sign, number = words
        if sign not in _COMPARISONS:
            selection, sign = [*selection, sign], "="
        found = self.select(selection, options, may_be_empty=True)
        if not _COMPARISONS[sign](len(found), int(number)):
            raise ScenarioError(
                f"in transit from {' to '.join(selection[:2])}: expected {sign} {number} {' '.join(selection[2:])}, "
                f"seen {[str(envelope) for envelope in found]}"
            )

    def assert_says(self, sender: str, receiver: str, kind: str, *words: str, **options: str) -> None:
        """Assert that the newest `kind` message in transit from `sender` to `receiver` contains all of `words`."""
        envelope = self.select([sender, receiver, kind, "last"], {})[0]
        for word in [*words, *(f"{key}={value}" for key, value in options.items())]:
            if word not in str(envelope).split():
                raise ScenarioError(f"{word!r} is not in: {envelope}")

    def assert_count(self, name: str, counter: str, *number: str) -> None:
        process = self.node(name)
        part, _, key = counter.partition(".")
        tables: dict[str, Any] = {
            "raft": lambda: self._raft(name).counters,
            "wire": lambda: process._links.counters,
            "service": lambda: self.member(name).service.counters,
            "session": lambda: process.client.kernel.session.counters,
        }
        self._compare(f"{counter} of {name}", number, tables[part]().get(key, 0))

    def assert_event(self, name: str, event: str, *number: str) -> None:
        seen = sum(item.name == event for item in self.node(name).events)
        self._compare(f"{event} of {name}", number or (">=", "1"), seen)

    # -- processes and disks

    def assert_stopped(self, name: str, code: str) -> None:
        error = self.cluster.unexpected_errors.get(name)
        self._equal(f"error that stopped {name}", code, None if error is None else error.code)
        assert error is not None
        if code in ("invariant-violation", "fatal"):
            raise ScenarioError(f"{name} stopped because of a bug: {error}")
        del self.cluster.unexpected_errors[name]
        self.expected_errors[name] = error

    def assert_said(self, name: str, *words: str) -> None:
        error = self.expected_errors.get(name)
        if error is None or " ".join(words) not in str(error):
            raise ScenarioError(f"error that stopped {name}: expected {' '.join(words)!r} in it, seen {error}")

    def assert_up(self, name: str) -> None:
        process = self.cluster.processes.get(name)
        self._equal(f"whether {name} is running", True, process is not None and process.is_up)

    def assert_down(self, name: str) -> None:
        process = self.cluster.processes.get(name)
        self._equal(f"whether {name} is running", False, process is not None and process.is_up)

    def assert_formed(self, name: str, is_formed: str = "yes") -> None:
        self._equal(f"whether {name} has formed a cluster", is_formed == "yes", self.member(name).kernel.is_formed)

    def assert_problem(self, name: str, peer: str, *words: str) -> None:
        process = self.node(name)
        problem = process._kernel.peers.known[peer].problem or process._links.problems.get(peer, "")
        if " ".join(words) not in problem:
            raise ScenarioError(f"problem of {peer} on {name}: expected {' '.join(words)!r} in it, seen {problem!r}")

    def assert_trusts(self, name: str, peer: str, is_trusted: str = "yes") -> None:
        seen = self.member(name).kernel.peers.known[peer].is_trusted
        self._equal(f"whether {name} trusts {peer}", is_trusted == "yes", seen)

    # -- sessions, maps, locks

    def assert_session(self, name: str, state: str) -> None:
        view = self.node(name).client.kernel.session.view
        self._equal(f"session of {name}", state.upper(), SessionState(view.state).name)

    def assert_sessions(self, name: str, *number: str) -> None:
        seen = len(self.member(name).machine.sessions)
        self._compare(f"sessions known to {name}", number, seen)

    def assert_value(self, name: str, key: str, value: str) -> None:
        body = Maps.get.encode(encode_name("m", "map"), encode_key(key))
        (found,) = commands.decode_reply(self.member(name).machine.query(body))
        seen = None if found is None else self.codec.decode(found)
        self._equal(f"value of {key} on {name}", None if value == "none" else value, seen)

    def _lock(self, name: str, options: dict[str, str]) -> Any:
        member = self.member(options["on"]) if "on" in options else self._leader()
        return member.machine, member.machine.kind(Locks).table.get(encode_name(name, "lock"))

    def assert_holder(self, lock_name: str, holder: str, **options: str) -> None:
        machine, lock = self._lock(lock_name, options)
        lock = lock and lock.oldest_holder
        operation = self.operations.get(holder)
        if operation is not None:
            grant = self._grant(holder)
            expected: Any = (grant.session.session_id, grant._request.sequence, grant.token)
            seen: Any = None if lock is None else (lock.session, lock.sequence, lock.token)
        else:
            expected = None if holder == "nobody" else holder
            seen = None if lock is None else machine.sessions.owner_of(lock.session)
        self._equal(f"holder of {lock_name}", expected, seen)

    def assert_waiters(self, lock_name: str, *number: str, **options: str) -> None:
        _, lock = self._lock(lock_name, options)
        self._compare(f"waiters of {lock_name}", number, len(lock.waiters or ()) if lock is not None else 0)

    def _grant(self, name: str) -> Acquisition:
        grant = getattr(self.operations.get(name), "result", None)
        if not isinstance(grant, Acquisition):
            raise ScenarioError(f"{name} has no grant")
        return grant

    def assert_token(self, one: str, sign: str, other: str) -> None:
        first, second = self._grant(one)._token, self._grant(other)._token
        if not _COMPARISONS[sign](first, second):
            raise ScenarioError(f"token of {one}: expected {sign} that of {other}, seen {first} and {second}")

    def assert_grant(self, name: str, state: str) -> None:
        self._equal(f"grant {name}", state, self._grant(name).state)

    # -- named operations

    def _outcome(self, name: str, words: list[str]) -> None:
        seen, code, result = self.outcome(name)
        if not words:
            raise ScenarioError(f"`assert {name}` needs an outcome")
        if words[0] == "=":
            self._equal(f"result of {name} ({seen} {code})", " ".join(words[1:]), str(result).lower())
            return
        self._equal(f"outcome of {name}", words[0], seen)
        if len(words) > 1:
            self._equal(f"error of {name}", words[1], code)

    def outcome(self, name: str) -> tuple[str, str, Any]:
        """Return `(status, error code, result)` for the named operation, for example `("pending", "", None)`."""
        item = self.operations[name]
        if isinstance(item, tuple):  # a proposed entry
            term, index = item
            known = self.cluster.invariants.committed.get(index)
            if known is None:
                return "pending", "", None
            return ("ok" if known.term == term else "lost"), "", None
        if not item.is_done:
            return "pending", "", None
        error = item.error
        if error is None:
            return "ok", "", item.result
        code = getattr(error, "code", "cancelled")
        if isinstance(error, DefiniteError):
            return "failed", code, None
        return ("unknown" if isinstance(error, IndeterminateError) else "ended"), code, None
