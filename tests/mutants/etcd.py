"""Defects of the log in etcd."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace
from tests.simulation.campaign.plan import ETCD_SEEDS

__all__ = ["MUTANTS"]

_TESTS = ("tests/unit/node/test_etcd_log.py",)
_KEEPS_DATA = "the simulated etcd of a seed loses and changes no data"


def _mutant(name: str, bug: str, target: str, old: str, new: str, unseen: str = "") -> Mutant:
    edit = replace(f"coordlib.node.{target}", old, new)
    return Mutant(f"etcd-{name}", bug, (edit,), _TESTS, unseen, seeds=(ETCD_SEEDS.start, ETCD_SEEDS.step))


MUTANTS = (
    _mutant(
        "batch-ignores-the-leader-key",
        "a leader writes after its lease has ended",
        "etcd.log:EtcdLog._log_gen",
        "(self._guard,)",
        "_mutant_hit(())",
    ),
    _mutant(
        "batch-ignores-the-end-of-the-log",
        "a request that arrives late overwrites a record",
        "etcd.log:EtcdLog._append_gen",
        "(*conditions, Equals(TAIL, records.position.encode()))",
        "_mutant_hit(conditions)",
    ),
    _mutant(
        "refused-batch-counts-as-written",
        "a deposed leader acknowledges writes that etcd does not have",
        "etcd.log:EtcdLog._append_gen",
        "if not reply.is_done:",
        "if not reply.is_done and not (self.is_leader and _mutant_hit()):",
    ),
    _mutant(
        "unanswered-batch-is-written-again",
        "a timeout is taken for a failure, and entries are in the log twice",
        "etcd.log:EtcdLog._read_gen",
        "self._take_record(found",
        "_mutant_hit(records).take(found",
    ),
    _mutant(
        "term-follows-the-last-known-leader",
        "a new member begins a term that there has been before",
        "etcd.log:EtcdLog._campaign_gen",
        "self._records.term + 1",
        "_mutant_hit(self.term + 1)",
    ),
    _mutant(
        "read-ignores-the-leader-key",
        "a paused leader answers reads and keep-alives",
        "etcd.log:EtcdLog._confirm_gen",
        "if reply.is_done:",
        "if reply.is_done or _mutant_hit():",
    ),
    _mutant(
        "read-ignores-the-batch-in-flight",
        "the leader answers with an older value than a follower has shown",
        "etcd.log:EtcdLog.confirm_read",
        "self._backlog.sent_index",
        "_mutant_hit(self._records.index)",
    ),
    _mutant(
        "snapshot-repeats-a-part-of-its-batch",
        "a new member applies entries that its snapshot has already",
        "etcd.records:Records.take",
        "if index > self.index:",
        "if index > self.index or _mutant_hit():",
        unseen="simulated batches are small, and are applied in one turn",
    ),
    _mutant(
        "records-after-the-snapshot-are-dropped",
        "new members cannot read the log",
        "etcd.log:EtcdLog._save_gen",
        "before[2] + 1",
        "_mutant_hit(notes[2] + 2)",
    ),
    _mutant(
        "archive-ignores-its-label",
        "a request that arrives late deletes the newest snapshot, or brings back an old label",
        "etcd.layout:Archive.write_gen",
        "(guard, Equals(self._key, self.label))",
        "_mutant_hit((guard,))",
    ),
    _mutant(
        "eventual-maps-are-not-loaded",
        "flushed writes are lost with the last member",
        "etcd.eventual:StoredMaps.load_gen",
        "replica.merge(content,",
        "replica.merge(_mutant_hit([]),",
    ),
    _mutant(
        "horizon-rises-before-it-is-stored",
        "a client that outlives all members refuses the changes of the new ones",
        "common.gossip:Gossip._check",
        "if not self._is_saved_elsewhere:",
        "if _mutant_hit():",
        unseen="all members must die just then, and only about one seed in sixty has that",
    ),
    _mutant(
        "unfinished-entry-is-kept",
        "the pieces of a dead leader spoil the first batch of the next one",
        "etcd.records:Records.take",
        "if term != self.term:",
        "if term != self.term and not _mutant_hit():",
        unseen="few simulated entries need several records",
    ),
    _mutant(
        "records-are-not-chained",
        "after a restore of etcd, a member goes on with another history",
        "etcd.records:Records.take",
        "if before != self.position.encode():",
        "if before != self.position.encode() and not _mutant_hit():",
        unseen=_KEEPS_DATA,
    ),
    _mutant(
        "wiped-prefix-gets-a-new-cluster",
        "fencing tokens begin at 1 again",
        "etcd.log:EtcdLog._check_cluster_gen",
        "if known or found:",
        "if _mutant_hit(found):",
        unseen=_KEEPS_DATA,
    ),
    _mutant(
        "retired-secret-keeps-the-data-key",
        "a stolen secret reads all later writes",
        "etcd.keyring:Keyring.revised",
        "[*self._data_keys, self.random_bytes(32)]",
        "_mutant_hit(self._data_keys)",
        unseen="a seed has one secret",
    ),
)
