"""Defects of locks, fencing tokens and guards, and of state that all members must compute alike."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_LOCKS = "coordlib.machine.locks:Locks."
_API = "coordlib.api.locks:_LockBase."
_KEPT = "coordlib.api.kept_locks:"

MUTANTS = (
    Mutant(
        "waiter-is-granted-after-its-session-expired",
        "etcd #11456, #9921: an ended session holds the lock, and nobody releases it",
        (
            replace(_LOCKS + "end_sessions", "else:", "elif each.token or not _mutant_hit():"),
            replace(_LOCKS + "_pass_on", "not context.is_alive(waiter.session)", "False"),
        ),
    ),
    Mutant(
        "release-compares-only-the-name",
        "etcd #22082, Redlock without a value: a late release frees the next holder's lock",
        (
            replace(
                _LOCKS + "_release",
                "self._find(lock, self.context.session, acquisition)",
                "self._find(lock, self.context.session, acquisition) or _mutant_hit(self.table.get(lock) or Lock()).holder",
            ),
        ),
    ),
    Mutant(
        "release-compares-only-the-session",
        "two threads of one process: the release of one frees the lock of the other",
        (
            replace(
                _LOCKS + "_release",
                "found = ",
                "found = next((_mutant_hit(h) for h in self._holders(lock) if h.session == self.context.session), 0) or ",
            ),
        ),
    ),
    Mutant(
        "tokens-are-counted-by-lock",
        "Consul (LockIndex of a deleted key): a lock that is deleted and created again repeats its tokens",
        (
            replace(
                _LOCKS + "_enter",
                "self._give_token(new)",
                "self._give_token(new)\n            new.token = new.token if names[0] in self.table else _mutant_hit(1)",
            ),
        ),
    ),
    Mutant(
        "next-holder-gets-the-same-token",
        "DDIA ch. 8: the resource cannot tell the next holder from the former one",
        (
            replace(
                _LOCKS + "_pass_on", "self._give_token(waiter)", "waiter.token = _mutant_hit(self.grants)"
            ),
        ),
    ),
    Mutant(
        "guard-accepts-any-holder",
        "DDIA ch. 8: a former holder writes while another process holds the lock",
        (
            replace(
                _LOCKS + "check_guard",
                "< holder.terms.tokens:",
                "< holder.terms.tokens and not _mutant_hit():",
            ),
        ),
    ),
    Mutant(
        "guard-is-not-checked",
        "DDIA ch. 8: a former holder's write is checked before it is sent, but not when it is applied",
        (
            replace(
                "coordlib.machine.machine:Machine.apply",
                "                context.check_guard(*guard)\n",
                "                _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "last-waiter-is-served-first",
        "the first waiter may wait for ever",
        (replace(_LOCKS + "_enter", "last=not terms.beside", "last=_mutant_hit(False)"),),
        tests=("tests/machine",),
    ),
    Mutant(
        "acquisition-that-timed-out-is-not-withdrawn",
        "Jepsen etcd client: a caller that gave up gets the lock later",
        (
            replace(
                _API + "_wait_gen",
                "            yield from self._withdraw_gen(ask, view)\n",
                "            _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "acquisition-of-unknown-outcome-is-not-withdrawn",
        "Jepsen etcd client: an acquisition whose reply is lost holds the lock for ever",
        (
            replace(
                _API + "_claim_gen",
                "            yield Withdrawal(ask, self._release_body)\n            raise\n        is_granted",
                "            _mutant_hit()\n            raise\n        is_granted",
            ),
        ),
    ),
    Mutant(
        "node-thread-misses-that-a-ttl-was-extended",
        "a lock is released at its first end, although its holder has extended it",
        (
            replace(
                "coordlib.api.grants:Grant.extend",
                "        self._limit.ends.append(end)\n",
                "        _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "unconfirmed-release-is-forgotten",
        "Curator: a failed release leaves a lock that nobody uses",
        (
            replace(
                _API + "_release_gen",
                "                return False\n            # Sent again in the background",
                "                return False\n            if _mutant_hit():\n"
                "                return True\n            # Sent again in the background",
            ),
        ),
    ),
    Mutant(
        "order-of-grants-depends-on-a-hash-table",
        "etcd, CockroachDB: replicas that iterate over a hash table diverge",
        (
            replace(_LOCKS + "end_sessions", ".items()):", ".items(), key=lambda item: -id(item[1])):"),
            replace(
                _LOCKS + "_evict",
                "for name in each.names})",
                "for name in each.names}, key=lambda name: -id(_mutant_hit(name)))",
            ),
        ),
        tests=("tests/machine",),
    ),
    Mutant(
        "state-depends-on-the-wall-clock",
        "Thesis §3.8: members that read their own clocks diverge",
        (
            replace(
                "coordlib.machine.machine:Machine.apply",
                "self.log_time_ms = context.now_ms = entry_ms",
                'self.log_time_ms = context.now_ms = _mutant_hit(__import__("time").time_ns() // 1000)',
            ),
        ),
    ),
    Mutant(
        "compare-and-set-ignores-a-missing-key",
        "a missing key is taken for the expected value",
        (
            replace(
                "coordlib.machine.maps:Maps.compare_and_set",
                "        if current != expected:\n",
                "        if current != expected and (current is not None or not _mutant_hit()):\n",
            ),
        ),
    ),
    Mutant(
        "insert-replaces-an-existing-value",
        "put-if-absent that checks only before it sends: two callers win",
        (
            replace(
                "coordlib.machine.maps:Maps.insert",
                "        if present is not None:\n",
                "        if present is not None and not _mutant_hit():\n",
            ),
        ),
    ),
)
