"""
Bugs in locks.

They break mutual exclusion, serve waiters out of order, issue wrong fencing tokens, or keep a holder from noticing that
it has lost its lock.
"""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, scenario, unit_test

MUTANTS = (
    Mutant(
        "release-compares-only-the-session",
        "one thread's release frees a lock that another thread of the same process holds",
        unit_test("machine/test_locks.py", "test_a_late_release_does_not_free_a_later_acquisition"),
        [
            Edit(
                "coordlib.machine.locks:Locks._release",
                "record = ",
                "record = next((_mutant_hit(h) for h in self._holders(lock) if h.session == "
                "self.context.session), 0) or ",
            )
        ],
    ),
    Mutant(
        "next-holder-gets-the-same-token",
        "DDIA ch. 8: the resource cannot tell the next holder from the former one",
        scenario("locks-first-come-first-served"),
        [
            Edit(
                "coordlib.machine.locks:Locks._grant_to_waiters",
                "self._give_token(waiter)",
                "waiter.token = _mutant_hit(self.grants)",
            )
        ],
    ),
    Mutant(
        "guard-is-not-checked",
        "DDIA ch. 8: a former holder's write is checked before it is sent, but not when it is applied",
        scenario("locks-a-guarded-write-with-an-old-token"),
        [
            Edit(
                "coordlib.machine.machine:Machine.apply",
                "                context.check_guard(*guard)\n",
                "                _mutant_hit()\n",
            )
        ],
    ),
    Mutant(
        "last-waiter-is-served-first",
        "the first waiter may wait forever",
        scenario("locks-first-come-first-served"),
        [
            Edit(
                "coordlib.machine.lock_records:LockState.add",
                "self.waiters[acquisition] = None",
                "self.waiters[acquisition] = None; self.waiters.move_to_end(acquisition, last=_mutant_hit(False))",
            )
        ],
    ),
    Mutant(
        "acquisition-that-timed-out-is-not-withdrawn",
        "Jepsen etcd client: a caller that gave up gets the lock later",
        scenario("locks-an-acquisition-that-timed-out"),
        [
            Edit(
                "coordlib.api.locks.acquisition:Acquisition._wait_in_queue_gen",
                "            yield from self._leave_queue_gen()\n            self.check_cancelled()\n",
                "            self._state = _mutant_hit(_State.IDLE)\n            self.check_cancelled()\n",
            )
        ],
    ),
    Mutant(
        "withdrawn-request-is-executed-when-it-arrives",
        "Jepsen etcd client: an abandoned acquisition gets the lock later, and is never released",
        unit_test("machine/test_locks.py", "test_an_acquisition_that_arrives_after_its_release_is_refused"),
        [
            Edit(
                "coordlib.machine.locks:Locks._release",
                "            self.context.withdraw(acquisition)\n",
                "            _mutant_hit()\n",
            )
        ],
    ),
    Mutant(
        "semaphore-admits-one-too-many",
        "an off-by-one error: a semaphore has more holders than permits",
        Seeds(2),
        [
            Edit(
                "coordlib.machine.lock_records:LockState.has_room",
                "len(self.holders) < min([permits, *self.holders_by_permits])",
                "len(self.holders) < (limit := min([permits, *self.holders_by_permits])) "
                "or (len(self.holders) == limit > 1 and _mutant_hit())",
            )
        ],
    ),
    Mutant(
        "reader-ignores-the-permits-of-holders",
        "a reader acquires the lock while a writer holds it",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.lock_records:LockState.has_room",
                "min([permits, *self.holders_by_permits])",
                "(_mutant_hit() and permits)",
            )
        ],
    ),
    Mutant(
        "snapshot-lacks-the-token-counter",
        "DDIA ch. 8: fencing tokens must always increase, but start again after a restore",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.machine:_Restore._load_kind_block",
                "            setattr(self._kind, field, values[field])\n",
                "            if field != 'grants' or not _mutant_hit():\n"
                "                setattr(self._kind, field, values[field])\n",
            )
        ],
    ),
    Mutant(
        "session-has-no-margin-for-drift",
        "clock drift: the holder with the slower clock trusts its session too long",
        unit_test("node/client/test_session.py", "test_a_keep_alive_extends_the_session_from_the_time_it_was_sent"),
        [
            Edit(
                "coordlib.node.client.session:SessionClient._earliest_expiry",
                "return sent_ms + ttl - drift_ms",
                "return _mutant_hit(sent_ms + ttl)",
            )
        ],
    ),
    Mutant(
        "late-grant-is-used",
        "etcd #11456: a process that was paused until its session expired still uses the lock",
        scenario("locks-a-grant-that-is-read-too-late"),
        [
            Edit(
                "coordlib.node.client.session:SessionClient.tick",
                "            if now >= view.valid_until_ms:\n",
                "            if now >= view.valid_until_ms and not _mutant_hit():\n",
            ),
            Edit(
                "coordlib.operations.request:SessionView.is_valid",
                "return self.state in _ALIVE and now_ms < self.valid_until_ms",
                "return self.state in (SessionState.CONNECTED, SessionState.SUSPENDED)",
            ),
        ],
    ),
    Mutant(
        "holder-keeps-using-a-broken-lock",
        "the process releases a broken lock, but `ensure_held` still returns",
        Seeds(1),
        [Edit("coordlib.api.locks.acquisition:Acquisition.broken", "self._state = _State.BROKEN", "_mutant_hit()")],
    ),
)
