"""Bugs in maps, watches and streams that ignore a condition, or that lose, repeat or reorder changes."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, unit_test

ABSENCES = "tests/simulation/test_long_absences.py::test_nothing_is_revived_or_lost_however_the_absent_ones_return[0]"

MUTANTS = (
    Mutant(
        "insert-replaces-an-existing-value",
        "put-if-absent is not checked when it is applied, so two callers both succeed",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.maps:Maps.insert",
                "        if present is not None:\n",
                "        if present is not None and not _mutant_hit():\n",
            )
        ],
    ),
    Mutant(
        "key-ends-at-half-of-its-ttl",
        "a lease in a map expires while its owner still relies on it",
        unit_test("machine/test_expiry.py", "test_a_key_expires_exactly_one_ttl_after_its_last_put"),
        [
            Edit(
                "coordlib.machine.maps:Maps._new_expiry",
                "context.now_ms + new.ttl_ms",
                "context.now_ms + _mutant_hit(new.ttl_ms // 2)",
            )
        ],
    ),
    Mutant(
        "watch-has-a-gap-at-a-compaction",
        "etcd #17529, #18089, #19179: a watch silently loses changes during a compaction",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.map_changes:MapChanges.find",
                "if since < oldest and",
                "if since < oldest and not _mutant_hit(True) and",
            )
        ],
    ),
    Mutant(
        "copy-goes-back-to-what-a-slower-member-has",
        "a client switches to a slower member, and a read returns an older state than the one before it",
        unit_test("node/client/test_copies.py", "test_a_lagging_member_does_not_roll_the_copy_back"),
        [Edit("coordlib.node.client.copies:Copies._make_query", "sequence=revision", "sequence=_mutant_hit(0)")],
    ),
    Mutant(
        "deletion-comes-back-to-life",
        "Cassandra's zombies: a replica that was away for longer than gc_grace_seconds revives deleted rows",
        unit_test(
            "node/gossip/test_gossip.py", "test_a_deleted_key_stays_deleted_although_a_member_was_away_for_too_long"
        ),
        [
            Edit(
                "coordlib.node.gossip.exchange:Gossip._receive_reply",
                "        if self._may_revive_deleted_keys(reply):\n",
                "        if self._may_revive_deleted_keys(reply) and not _mutant_hit():\n",
            ),
            Edit(
                "coordlib.node.gossip.horizon:Horizon.has_deletions_before",
                "        return self.synced_ms() > (horizon_ms + now_ms) // 2\n",
                "        return bool(_mutant_hit())\n",
            ),
        ],
    ),
    Mutant(
        "removed-element-comes-back-with-its-key",
        "a returning replica revives the old elements of a set whose key has been written again",
        ABSENCES,
        [
            Edit(
                "coordlib.eventual.strategies.causal:Causal.sweep",
                "        return _encode(seen, kept)\n",
                "        return _mutant_hit(local) if peers else _encode(seen, kept)\n",
            )
        ],
    ),
    Mutant(
        "returning-client-revives-its-old-count",
        "a client that keeps counting while it is cut off brings back what it had added before the counter was deleted",
        ABSENCES,
        [
            Edit(
                "coordlib.eventual.strategies.counter:CounterStrategy.add",
                "        if first_time < absent_from <= stamp.time:\n",
                "        if first_time < absent_from <= stamp.time and not _mutant_hit():\n",
            )
        ],
    ),
    Mutant(
        "deletion-of-an-unseen-key-is-lost",
        "a logout does nothing, because the earlier login has not reached this process yet",
        "tests/contract/maps/test_eventual.py::test_a_deletion_beats_an_earlier_write_that_arrives_later",
        [
            Edit(
                "coordlib.api.maps.eventual:_EventualMapBase._removed",
                "            return strategy.remove(state, stamp, replica.unseen_writes_ms)\n",
                "            return _mutant_hit(state)\n",
            )
        ],
    ),
    Mutant(
        "subscription-skips-an-event",
        "protean #1088, Eventuous #222: a subscriber resumes after a position that it has not seen",
        Seeds(3),
        [
            Edit(
                "coordlib.machine.streams:Streams.feed",
                "position + len(events) - 1",
                "position + len(events) - 1 + _mutant_hit(len(events) % 3 == 2)",
            )
        ],
    ),
    Mutant(
        "repeated-append-adds-the-events-again",
        "a retry after an unknown outcome duplicates events",
        unit_test("machine/test_streams.py", "test_a_repeated_append_returns_the_original_result_and_adds_nothing"),
        [
            Edit(
                "coordlib.machine.streams:Streams.append",
                "if earlier.digest != _NO_DIGEST:",
                "if earlier.digest != _NO_DIGEST and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "snapshot-does-not-wait-for-its-events",
        "the log is compacted before the events are durable, and a power cut loses them",
        Seeds(0),
        [
            Edit(
                "coordlib.storage.segments:SegmentStorage._install_snapshot",
                "self._events[group].sync()",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "unhandled-events-are-acknowledged",
        "a consumer stops partway through a page of events, but acknowledges the whole page",
        Seeds(3),
        [
            Edit(
                "coordlib.api.consumers.group_worker:GroupWorker._process_page_gen",
                "page_done_up_to = just_before(event.position)",
                "_mutant_hit()",
            )
        ],
    ),
)
