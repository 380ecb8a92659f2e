"""Defects of leadership, reads of followers, backups, restores and upgrades."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_SKIP = "coordlib.node.process.restore:skip_ahead"
_LEADERSHIP = ("tests/unit/node/test_leadership.py",)
_BACKUP = ("tests/unit/node/test_backup.py",)
_RESTORE = ("tests/cli/test_operating.py",)

MUTANTS = (
    Mutant(
        "member-with-priority-0-never-campaigns",
        "it alone has the newest entries, so a quorum has no leader",
        (
            replace(
                "coordlib.node.member.leadership:Leadership.election_timeouts",
                "2 * high",
                "_mutant_hit(1 << 40)",
            ),
        ),
        tests=_LEADERSHIP,
    ),
    Mutant(
        "stalling-leader-keeps-the-leadership",
        "swarmkit #1658: heartbeats go on while hardly anything is written",
        (
            replace(
                "coordlib.node.member.leadership:Leadership.review",
                "set_fit(is_fit)",
                "set_fit(is_fit or _mutant_hit())",
            ),
        ),
        tests=_LEADERSHIP,
        unseen="a slow leader breaks no promise",
    ),
    Mutant(
        "restore-keeps-the-token-counter",
        "a restored cluster gives the tokens again that were given after the backup",
        (replace(_SKIP, "(epoch, within_ms * GRANTS_PER_MS)", "_mutant_hit((0, 0))"),),
        tests=_RESTORE,
    ),
    Mutant(
        "restore-counts-epochs",
        "two restores of the same cluster get the same epoch, and so the same tokens",
        (
            replace(
                _SKIP, "(epoch, within_ms * GRANTS_PER_MS)", "_mutant_hit((locks.epoch + 1, locks.grants))"
            ),
        ),
        tests=_RESTORE,
    ),
    Mutant(
        "restore-keeps-the-revision",
        "revisions and session ids of the lost history get a second meaning",
        (replace(_SKIP, "age_ms * ENTRIES_PER_MS", "_mutant_hit(0)"),),
        tests=_RESTORE,
    ),
    Mutant(
        "restore-forgets-open-id-windows",
        "windows that were granted after the backup are granted again",
        (replace(_SKIP, "limits.ids_window_ms_max", "_mutant_hit(0)"),),
        tests=_RESTORE,
    ),
    Mutant(
        "restore-presumes-aborts",
        "a transaction that was committed after the backup is rolled back in some databases",
        (replace(_SKIP, "now_ms + limits.tx_lifetime_ms", "_mutant_hit(0)"),),
        tests=_RESTORE,
    ),
    Mutant(
        "repair-leaves-the-old-cluster-last",
        "after a crash in a repair, the old members follow a member that has lost their writes",
        (
            replace(
                "coordlib.node.process.restore:repair",
                "storage.set_identity(identity._replace(cluster_uuid=cluster_uuid))",
                "_mutant_hit()",
            ),
        ),
        tests=_BACKUP,
        unseen="no simulated cluster loses its majority for good",
    ),
    Mutant(
        "events-are-dropped-during-a-backup",
        "the leader misses events that the backup needs, and stops",
        (replace("coordlib.node.member.group:Group.tick", "*self._kept_events", "_mutant_hit(first)"),),
        tests=_BACKUP,
        unseen="few backups last until a whole file of events is dropped",
    ),
    Mutant(
        "new-command-is-appended-for-old-members",
        "one call during an upgrade stops all members that are not upgraded yet",
        (
            replace(
                "coordlib.node.member.group:RequestService._command",
                "self.check_known(body)",
                "_mutant_hit()",
            ),
        ),
        tests=_LEADERSHIP,
        unseen="all simulated members have the same version",
    ),
)
