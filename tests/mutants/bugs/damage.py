"""Bugs that let corrupt data go undetected, or let untrusted peers into the cluster."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, scenario, unit_test

MUTANTS = (
    Mutant(
        "damage-in-the-middle-is-silently-cut",
        "PAR (FAST'18), NATS 2025: a bad record before good ones is treated as an incomplete write",
        unit_test("storage/test_corruption.py", "test_a_flipped_bit_anywhere_before_the_last_write_is_corruption"),
        [
            Edit(
                "coordlib.storage.recovery:replay",
                "if scan.is_proven or not is_active:",
                "if (scan.is_proven and not _mutant_hit()) or not is_active:",
            )
        ],
    ),
    Mutant(
        "log-that-was-cut-short-is-accepted",
        "PAR (FAST'18): the end of a file is lost, and the rest looks like a log with an incomplete last write",
        unit_test("storage/test_corruption.py", "test_a_truncated_segment_is_corruption"),
        [
            Edit(
                "coordlib.storage.records:check_segment_header",
                "if file_size < size:",
                "if file_size < size and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "chain-of-checksums-is-not-checked",
        "etcd #6191 (recycled files): old bytes of an earlier batch are read as the next batch",
        unit_test("storage/test_corruption.py", "test_a_stale_batch_is_corruption_even_if_it_fits"),
        [
            Edit(
                "coordlib.storage.records:scan_segment",
                "if found_previous != previous or (sequence is not None and found_sequence != sequence):",
                "if found_previous != previous:\n"
                "                previous = _mutant_hit(found_previous)\n"
                "            if sequence is not None and found_sequence != sequence:",
            )
        ],
    ),
    Mutant(
        "failed-sync-is-tried-again",
        "fsyncgate (ATC'20), cockroach #37102: the second fsync succeeds, but the data is lost",
        scenario("persistence-a-failed-fsync-is-final"),
        [
            Edit(
                "coordlib.storage.segments:SegmentStorage._append",
                "            file.datasync()\n",
                "            try:\n"
                "                file.datasync()\n"
                "            except OSError:\n"
                "                _mutant_hit()\n"
                "                file.datasync()\n",
            )
        ],
    ),
    Mutant(
        "events-have-no-checksum",
        "bytes that were corrupted on disk are passed on to readers",
        unit_test("storage/test_events.py", "test_a_damaged_event_is_never_read"),
        [
            Edit(
                "coordlib.storage.events:EventFiles.read",
                "if data[begin : begin + 4] != CHECKSUM.pack(checksum):",
                "if data[begin : begin + 4] != CHECKSUM.pack(checksum) and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "etcd-records-are-not-chained",
        "after etcd is restored from a backup, a member continues on a diverged history",
        unit_test("node/etcd_log/test_log.py", "test_a_member_notices_a_restore_after_the_log_has_grown_again"),
        [
            Edit(
                "coordlib.node.etcd_log.records:Records.take",
                "if previous_position != self.position.encode():",
                "if previous_position != self.position.encode() and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "wiped-disk-is-accepted-under-its-old-name",
        "RethinkDB #5289, RedisRaft #2: a member that has lost its votes and entries votes again",
        scenario("formation-a-wiped-disk-is-refused"),
        [
            Edit(
                "coordlib.node.disk_log.peers:DiskPeers.decide_trust",
                "        elif recorded_disk != announce.disk_id:\n",
                "        elif recorded_disk != announce.disk_id and not _mutant_hit():\n",
            ),
            Edit(
                "coordlib.node.disk_log.peers:DiskPeers.check_own_disk",
                "        if known and known != disk_id:\n",
                "        if known and known != disk_id and not _mutant_hit():\n",
            ),
        ],
    ),
    Mutant(
        "untrusted-members-are-accepted",
        "a member of another cluster, or with another member's disk, takes part in elections",
        scenario("formation-two-bootstraps-without-a-connection"),
        [
            Edit(
                "coordlib.node.disk_log.replicated_log:ReplicatedLog.receive",
                "elif not peer.is_trusted:",
                "elif not peer.is_trusted and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "replayed-frame-is-accepted",
        "RFC 8613 §7.4: a recorded frame is accepted again",
        scenario("formation-replayed-frames-are-refused"),
        [
            Edit(
                "coordlib.wire.cose:Encrypt0Opener.open",
                "if ahead <= 0 and (ahead <= -WINDOW or self.window >> -ahead & 1):",
                "if ahead <= 0 and (ahead <= -WINDOW or self.window >> -ahead & 1) and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "hello-of-another-cluster-is-accepted",
        "etcd: members of two clusters with the same secret and address connect to each other",
        unit_test("wire/test_channel.py", "test_another_cluster_name_is_explained"),
        [
            Edit(
                "coordlib.wire.handshake_responder:Responder._receive_hello",
                "if hello.cluster != ours.cluster:",
                "if hello.cluster != ours.cluster and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "welcome-to-an-older-hello-is-accepted",
        "TLS: the reply is not bound to its request",
        unit_test("wire/test_channel.py", "test_a_welcome_to_an_older_hello_is_ignored"),
        [
            Edit(
                "coordlib.wire.handshake_initiator:Initiator._receive_welcome",
                "if pending is None or welcome.digest != frame_digest(pending.frame):",
                "if pending is None or (welcome.digest != frame_digest(pending.frame) and not _mutant_hit()):",
            ),
            Edit(
                "coordlib.wire.handshake_initiator:Initiator._receive_welcome",
                "        open_mac0(pending.epoch.handshake_mac, frame[HEAD_SIZE:], welcome_aad(pending.frame))\n",
                "",
            ),
        ],
    ),
)
