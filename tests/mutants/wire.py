"""Defects of connections, trust between members, and cluster formation."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_LINKS = "coordlib.node.common.links:Links."
_SEALED = "such frames change no decision of Raft or of sessions; only the encryption refuses them"

MUTANTS = (
    Mutant(
        "encoded-messages-are-mixed-up",
        "ClickHouse Keeper: the key of an encoding cache omits a part of the message",
        (
            replace(
                _LINKS + "send",
                "if messages == self._last_messages:",
                "if messages == self._last_messages or (self._last_messages is not None "
                'and {type(m[1]).__name__ for m in messages} <= {"VoteReply", "AppendReply"} and _mutant_hit()):',
            ),
        ),
    ),
    Mutant(
        "wiped-disk-is-accepted-under-its-old-name",
        "RethinkDB #5289, RedisRaft #2: a member that has lost its votes and entries votes again",
        (
            replace(
                "coordlib.node.log.peers:Peers.judge",
                "        elif known != announce.disk_id:\n",
                "        elif known != announce.disk_id and not _mutant_hit():\n",
            ),
            replace(
                "coordlib.node.log.peers:Peers.check_own_disk",
                "        if known and known != disk_id:\n",
                "        if known and known != disk_id and not _mutant_hit():\n",
            ),
        ),
        tests=("tests/unit/node/test_formation.py",),
    ),
    Mutant(
        "member-backs-two-candidates",
        "Consul and RabbitMQ (split cluster formation): two nodes form two clusters with the same third member",
        (
            replace(
                "coordlib.node.log.formation:Formation._may_back",
                "        return not backed or (",
                "        return not backed or (backed != candidate and _mutant_hit()) or (",
            ),
        ),
        tests=("tests/unit/node/test_forming.py",),
    ),
    Mutant(
        "cluster-forms-without-a-quorum-of-backers",
        "Consul (bootstrap-expect), RabbitMQ: two nodes that each reach a quorum form two clusters",
        (
            replace(
                "coordlib.node.log.formation:Formation.try_to_form",
                "        if len(backers) + 1 < quorum or ",
                "        if len(backers) + 1 < quorum and not _mutant_hit() or ",
            ),
        ),
        tests=("tests/unit/node/test_forming.py",),
    ),
    Mutant(
        "messages-of-an-earlier-run-are-accepted",
        "etcd, ZeroMQ: queued messages of a dead process count for its successor",
        (
            replace(
                _LINKS + "_receive_on_route",
                "elif newest != peer.incarnation:",
                "elif newest != peer.incarnation and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/node/test_links.py",),
        unseen="members send only what is on their disk, so those messages are still true after a restart",
    ),
    Mutant(
        "untrusted-members-are-accepted",
        "a member of another cluster, or with another member's disk, takes part in elections",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog.receive",
                "elif not peer.is_trusted:",
                "elif not peer.is_trusted and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/node/test_formation.py",),
        unseen="in the simulation a refused member stops by itself",
    ),
    Mutant(
        "replayed-frame-is-accepted",
        "RFC 8613 §7.4: a recorded frame is accepted again",
        (
            replace(
                "coordlib.wire.cose:Encrypt0Opener.open",
                "if ahead <= 0 and (ahead <= -self.WINDOW or self.window >> -ahead & 1):",
                "if ahead <= 0 and (ahead <= -self.WINDOW or self.window >> -ahead & 1) and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/wire/test_cose.py", "tests/unit/wire/test_channel.py"),
        unseen=_SEALED,
    ),
    Mutant(
        "hello-to-another-member-is-accepted",
        "SIGMA: another member with the same secret answers the handshake",
        (
            replace(
                "coordlib.wire.channel:Responder._receive_hello",
                'if to not in ("", ours.node):',
                'if to not in ("", ours.node) and not _mutant_hit():',
            ),
        ),
        tests=("tests/unit/wire/test_channel.py",),
        unseen=_SEALED,
    ),
    Mutant(
        "hello-of-another-cluster-is-accepted",
        "etcd: members of two clusters with the same secret and address connect to each other",
        (
            replace(
                "coordlib.wire.channel:Responder._receive_hello",
                "if cluster != ours.cluster:",
                "if cluster != ours.cluster and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/wire/test_channel.py",),
        unseen=_SEALED,
    ),
    Mutant(
        "welcome-to-an-older-hello-is-accepted",
        "TLS: the reply is not bound to its request",
        (
            replace(
                "coordlib.wire.channel:Initiator._receive_welcome",
                "if pending is None or digest != _digest(pending.frame):",
                "if pending is None or (digest != _digest(pending.frame) and not _mutant_hit()):",
            ),
            replace(
                "coordlib.wire.channel:Initiator._receive_welcome",
                "        open_mac0(pending.epoch.handshake_mac, frame[_HEAD_SIZE:], _welcome_aad(pending.frame))\n",
                "",
            ),
        ),
        tests=("tests/unit/wire/test_channel.py",),
        unseen=_SEALED,
    ),
)
