"""Bugs in derived indexes, which make a member that has restarted from a snapshot disagree with the others."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, unit_test

TWINS = unit_test(
    "machine/test_agreement.py", "test_a_twin_that_restarts_from_snapshots_agrees_on_every_command_and_query"
)

MUTANTS = (
    Mutant(
        "returned-worker-is-indexed-despite-its-exclusion",
        "members lease different workers, and ids repeat after a change of leader",
        TWINS,
        [
            Edit(
                "coordlib.machine.id_workers:GeneratorState.set_free_at",
                "if self.exclusion.has_worker(worker):",
                "if self.exclusion.has_worker(worker) and not _mutant_hit():",
            ),
            Edit(
                "coordlib.machine.ids:IdWindows.load",
                "self._generators[name].set_free_at(",
                "if not self._generators[name].exclusion.has_worker(worker): self._generators[name].set_free_at(",
            ),
        ],
    ),
    Mutant(
        "pins-are-not-added-up-after-a-restart",
        "a restarted member passes a lock on when the first of several prepared branches has finished",
        TWINS,
        [Edit("coordlib.machine.locks:Locks.load", "pinned.pin_count += 1", "pinned.pin_count = _mutant_hit(1)")],
    ),
    Mutant(
        "overwritten-key-stays-in-the-index-of-its-session",
        "when a session ends, only the members that have not restarted delete a key that no longer belongs to it",
        TWINS,
        [
            Edit(
                "coordlib.machine.expiry:ExpiryIndex.discard",
                "self._order.delete(_ORDER.pack(_SESSION, session) + place)",
                "_mutant_hit()",
            )
        ],
    ),
)
