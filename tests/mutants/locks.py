"""Defects of locks, fencing tokens and guards, and of state that all members must compute alike."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_LOCKS = "coordlib.machine.locks:Locks."
_API = "coordlib.api.locks.lock:_LockBase."
_KEPT = "coordlib.api.locks.cache:"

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
        tests=("tests/unit/machine",),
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
                "coordlib.api.locks.grants:Grant.extend",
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
                _API + "_return_gen",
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
        tests=("tests/unit/machine",),
    ),
    Mutant(
        "semaphore-admits-one-too-many",
        "an error by one: a semaphore has more holders than permits",
        (
            replace(
                "coordlib.machine.locks:Lock.has_room",
                "count < permits",
                "count < permits or (count == permits > 1 and _mutant_hit())",
            ),
        ),
    ),
    Mutant(
        "reader-ignores-the-permits-of-holders",
        "a reader joins a writer",
        (
            replace(
                "coordlib.machine.locks:Lock.has_room", "permits = min(permits, permitted)", "_mutant_hit()"
            ),
        ),
    ),
    Mutant(
        "reader-overtakes-a-waiting-writer",
        "a stream of readers starves the writer",
        (
            replace(
                _LOCKS + "_admit",
                "(lock.waiters and not terms.beside)",
                "(lock.waiters and _mutant_hit(False))",
            ),
        ),
    ),
    Mutant(
        "multilock-waits-only-for-its-first-lock",
        "a multilock is granted while another process holds one of its locks",
        (replace(_LOCKS + "_is_due", "in waiter.names:", "in _mutant_hit(waiter.names[:1]):"),),
    ),
    Mutant(
        "upgrade-does-not-wait-for-other-readers",
        "a reader becomes the writer while others still read",
        (replace(_LOCKS + "_fits", "return ", "return (terms.beside and _mutant_hit()) or "),),
    ),
    Mutant(
        "break-does-not-wait-for-the-holder",
        "the lock passes on while its holder still relies on it",
        (replace(_LOCKS + "revoke", "if holder.until_ms]", "if _mutant_hit()]"),),
    ),
    Mutant(
        "holder-confirms-a-break-and-goes-on",
        "the process releases a broken lock, but `ensure_held` still returns",
        (
            replace(
                "coordlib.api.locks.grants:Grant._demanded", "self._node.grant_ended(self)", "_mutant_hit()"
            ),
        ),
    ),
    Mutant(
        "delay-of-a-lock-is-ignored",
        "Chubby §2.4: late writes of a dead holder meet the next holder",
        (
            replace(
                _LOCKS + "end_sessions",
                "and each.terms.delay_ms:",
                "and each.terms.delay_ms and not _mutant_hit():",
            ),
        ),
    ),
    Mutant(
        "forced-break-is-not-told",
        "a holder relies for ever on a lock that was taken by force",
        (
            replace(_LOCKS + "seize", "if not each.until_ms", "if not _mutant_hit()"),
            replace(_LOCKS + "_take_from", "self._demand(holder, Demand.BREAK)", "_mutant_hit()"),
        ),
    ),
    Mutant(
        "block-of-tokens-is-not-reserved",
        "the next holder gets a token that a process with a kept lock has used",
        (replace(_LOCKS + "_give_token", "+= acquisition.terms.tokens", "+= _mutant_hit(1)"),),
    ),
    Mutant(
        "kept-lock-repeats-its-token",
        "a store cannot tell two holders of one process apart",
        (
            replace(
                _KEPT + "_Stock.lend",
                "loan._token = self.next_token",
                "loan._token = _mutant_hit(self._token)",
            ),
        ),
    ),
    Mutant(
        "kept-lock-is-lent-twice",
        "two threads of one process hold a kept lock at once",
        (replace(_KEPT + "_Stock.lend", "is not loan:", "is not loan and not _mutant_hit():"),),
    ),
    Mutant(
        "recall-does-not-wait-for-the-user",
        "a kept lock is given back while a thread holds it",
        (replace(_KEPT + "_Stock.close", "self.seat.setdefault(_USER, self) is self", "_mutant_hit()"),),
    ),
    Mutant(
        "kept-lock-is-lent-with-a-write-under-way",
        "a guarded write of the last holder is applied while the next one holds the lock",
        (
            replace(
                _KEPT + "_Loan._released",
                "self._open_guards or",
                "(self._open_guards and not _mutant_hit()) or",
            ),
        ),
    ),
    Mutant(
        "released-loan-still-guards",
        "the cluster accepts all tokens of a block, so a former holder writes",
        (replace(_KEPT + "_Loan._guard", "self.ensure_held()", "_mutant_hit()"),),
    ),
    Mutant(
        "idle-lock-is-kept-for-ever",
        "a process that is killed long after its last use blocks others",
        (replace(_KEPT + "_Stock.idle_at", "if self.is_closed:", "if _mutant_hit():"),),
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
