"""Tests of `coordlib tx`: inspecting transactions and recording an operator's manual decisions."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from coordlib import Cluster, TransactionAborted
from coordlib.api.base import ask_gen
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.cli.tx.client import TxClient
from coordlib.cli.tx.reports import _newest_decisions
from coordlib.machine.transaction_replies import TxRow, TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.txn.gtid import (
    BranchName,
    bqual_text,
    cluster_tag,
    gtrid_of,
    join_gtid,
    node_tag,
    postgresql_gid,
    resource_tag,
)
from coordlib.wire.messages import RequestKind
from tests.support.command_line import CommandLine

ENDED_SESSION = 1 << 40  # no session has this number


def ask(cluster: Cluster, kind: RequestKind, body: bytes) -> Any:
    return cluster._node.run(ask_gen(cluster._node, kind, body))


class Shop:
    """A helper that records transaction decisions in a cluster. The participants are made up, so they never finish."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.now_ms, _, _ = ask(self.cluster, RequestKind.QUERY, Transactions.clock.encode())
        self._number = 0

    def gtid(self, age_ms: int = 0) -> bytes:
        self._number += 1
        return join_gtid(self.now_ms - age_ms, ENDED_SESSION, self._number)

    def bqual(self, number: int) -> bytes:
        return BranchName(resource_tag("orders"), node_tag("n1"), number).pack()

    def command(self, body: bytes) -> Any:
        return ask(self.cluster, RequestKind.COMMAND, body)

    def commit(self, gtid: bytes, *bquals: bytes) -> None:
        participants = [("orders", f"n{number}", bqual) for number, bqual in enumerate(bquals)]
        assert self.command(Transactions.decide.encode(gtid, participants=participants))[0] == TxStatus.COMMITTED

    def state(self, gtid: bytes) -> list[Any]:
        state: list[Any] = ask(self.cluster, RequestKind.QUERY, Transactions.state.encode(gtid))
        return state


@pytest.fixture
def shop(cluster: Cluster) -> Shop:
    return Shop(cluster)


@pytest.mark.slow
def test_decisions_are_listed_newest_first(shop: Shop, cli: CommandLine) -> None:
    assert "no decided transactions" in cli("tx list")
    old, aborted, pending = shop.gtid(5000), shop.gtid(3000), shop.gtid()
    shop.commit(old)
    shop.command(Transactions.resolve.encode(aborted))
    shop.commit(pending, shop.bqual(1), shop.bqual(2))
    _, *lines, legend, _ = cli("tx list").splitlines()
    assert legend.startswith("resolved: it had no decision when its initiator gave up")
    assert legend.removeprefix("resolved") in cli(f"tx show {aborted.hex()}")
    rows = [line.split() for line in lines]
    assert [row[0] for row in rows] == [pending.hex(), aborted.hex(), old.hex()]
    assert [row[2:] for row in rows] == [["committed", "2"], ["aborted", "resolved", "0"], ["committed", "0"]]
    (row,) = json.loads(cli("tx list --pending --json"))
    assert row["transaction"] == pending.hex()
    assert "... and older ones (-n)" in cli("tx list -n 1")


def test_the_id_of_a_transaction_without_participants_is_explained(cluster: Cluster, cli: CommandLine) -> None:
    with pytest.raises(TransactionAborted) as caught, cluster.transaction() as transaction:
        transaction.doom()
    assert "used no database or service" in cli.refusal(f"tx show {caught.value.gtid.hex()}")


class FakeClient:
    """A fake client that lists transactions of the given ages, and counts how many rows are read."""

    def __init__(self, *ages_ms: int) -> None:
        self._now_ms = 1_800_000_000_000
        self.gtids = sorted(
            join_gtid(self._now_ms - age_ms, number, 0) for number, age_ms in enumerate(ages_ms, start=1)
        )
        self.read = 0

    def now_ms(self) -> int:
        return self._now_ms

    def decisions(self, *, is_only_pending: bool, after: bytes) -> Iterator[TxRow]:
        for gtid in self.gtids[bisect_right(self.gtids, after) :]:
            self.read += 1
            yield TxRow(gtid, TxStatus.COMMITTED, reason="", revision=1, pending=[])


DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("ages_ms", "read_max"),
    [
        ((), 0),
        ((DAY_MS, 10, 9), 40),
        (range(0, DAY_MS, 1000), 3_000),  # one transaction per second
        (range(DAY_MS, DAY_MS + 60_000), 30_000),  # many old transactions and no recent ones
        ((DAY_MS,) * 8_000, 200_000),  # all at the same moment
        ((*(DAY_MS,) * 8_000, 5), 200_000),
        ((-5000, *range(0, DAY_MS, 1000)), 3_000),  # one id is ahead of the cluster's clock
    ],
)
def test_only_the_newest_part_of_a_long_list_is_read(ages_ms: Sequence[int], read_max: int) -> None:
    fake = FakeClient(*ages_ms)
    client: Any = fake
    for count in (1, 50):
        fake.read = 0
        rows = _newest_decisions(client, count, is_only_pending=False)
        assert [row.gtid for row in rows] == fake.gtids[::-1][: count + 1]
        assert fake.read <= read_max


def test_a_branch_is_shown_with_the_statements_that_end_it(shop: Shop, cli: CommandLine) -> None:
    """`tx show` accepts either a transaction id or the name under which a branch was prepared in a database."""
    gtid, bqual = shop.gtid(), shop.bqual(1)
    shop.commit(gtid, bqual)
    gid = postgresql_gid(cluster_tag(shop.cluster._node.cluster_uuid), gtid, bqual)
    xid = gtrid_of(cluster_tag(shop.cluster._node.cluster_uuid), gtid) + bqual_text(bqual)
    for name in (gtid.hex(), gid, xid, f"0x{xid.encode().hex().upper()}"):
        out = cli(f"tx show {name}")
        assert "outcome: committed at log index" in out
        assert f"COMMIT PREPARED '{gid}';" in out
        assert f"'{bqual_text(bqual)}',1129271876;" in out
    assert "within half a minute" in out
    assert "its initiator has ended" in cli(f"tx show {shop.gtid().hex()}")
    assert json.loads(cli(f"tx show {gtid.hex()} --json"))["pending"][0]["branch"] == bqual.hex()


def test_a_transaction_without_a_record_is_shown_as_aborted_only_if_it_prepared(shop: Shop, cli: CommandLine) -> None:
    gtid = shop.gtid(3_600_000)
    assert json.loads(cli(f"tx show {gtid.hex()} --json"))["outcome"] == "unknown"
    for command in (f"tx show {gtid.hex()}", f"tx resolve {gtid.hex()} --abort --force"):
        assert "outcome: unknown: the log has no record" in cli(command)
    gid = postgresql_gid(cluster_tag(shop.cluster._node.cluster_uuid), gtid, shop.bqual(1))
    assert "outcome: aborted" in cli(f"tx show {gid}")


def test_old_unfinished_branches_change_the_exit_code(shop: Shop, cli: CommandLine) -> None:
    """Recovery normally finishes branches quickly, so only old ones need an operator's attention."""
    assert "no unfinished branches" in cli("tx in-doubt")
    shop.commit(shop.gtid(2000), shop.bqual(1))
    assert "unfinished for" in cli("tx in-doubt")
    old = shop.gtid(300_000)
    shop.commit(old, shop.bqual(2))
    found = json.loads(cli("tx in-doubt --json", 1))
    assert found["pending"][0]["transaction"] == old.hex()
    assert found["oldest_s"] >= 300
    counts = shop.cluster.stats()["transactions"]
    assert counts["pending"] == 2
    assert counts["pending_oldest_ms"] >= 300_000


@pytest.mark.slow
def test_an_undecided_transaction_can_be_aborted_with_force_but_never_committed(shop: Shop, cli: CommandLine) -> None:
    gtid = shop.gtid()
    abort = f"tx resolve {gtid.hex()} --abort --branch {shop.bqual(1).hex()}"
    assert "can contradict" in cli.refusal(abort)
    assert "committed in one phase" in cli.refusal(f"tx resolve {gtid.hex()} --abort --force")
    assert "cannot be committed by hand" in cli.refusal(f"tx resolve {gtid.hex()} --commit --force")
    assert shop.state(gtid)[0] == TxStatus.NONE
    assert "is aborted (resolved)" in cli(f"{abort} --force")
    assert shop.state(gtid)[0] == TxStatus.ABORTED
    assert shop.command(Transactions.decide.encode(gtid, participants=[("orders", "n1", shop.bqual(1))]))[0] == (
        TxStatus.ABORTED
    )
    assert "nothing to do" in cli(f"tx resolve {gtid.hex()} --abort --force")


@pytest.mark.slow
def test_a_manually_resolved_branch_is_recorded_until_it_is_forgotten(shop: Shop, cli: CommandLine) -> None:
    """Resolving a branch removes it from the pending list, but does not change the transaction's outcome."""
    gtid, gone, other = shop.gtid(), shop.bqual(1), shop.bqual(2)
    shop.commit(gtid, gone, other)
    assert "CONTRADICTS" in cli.refusal(f"tx resolve {gtid.hex()} --abort --branch {gone.hex()}")
    assert len(shop.state(gtid)[5]) == 2
    assert "ROLLBACK PREPARED" in cli(f"tx resolve {gtid.hex()} --abort --branch {gone.hex()} --force")
    status, _, _, _, _, pending, notes = shop.state(gtid)
    assert status == TxStatus.COMMITTED
    assert [bqual for _, _, bqual in pending] == [other]
    assert [(bqual, outcome) for bqual, outcome, _, _ in notes] == [(gone, "heuristic-rollback")]
    assert "by coordlib tx" in cli("tx in-doubt", 1)
    assert "forgotten" in cli(f"tx forget {gtid.hex()}")
    assert shop.state(gtid)[6] == []
    assert [bqual for _, _, bqual in shop.state(gtid)[5]] == [other]
    assert "Unfinished branches cannot be forgotten" in cli.refusal(f"tx forget {gtid.hex()}")


def test_an_abort_is_refused_if_the_transaction_commits_in_the_meantime(
    shop: Shop, cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    gtid, read_state = shop.gtid(), TxClient.state

    def read_and_then_commit(client: Any, gtid: bytes, bqual: bytes) -> Any:
        state = read_state(client, gtid, bqual)
        shop.commit(gtid, shop.bqual(1))
        return state

    monkeypatch.setattr(TxClient, "state", read_and_then_commit)
    abort = f"tx resolve {gtid.hex()} --abort --branch {shop.bqual(1).hex()} --force"
    assert "was decided in the meantime: committed" in cli.refusal(abort)
    assert shop.state(gtid)[0] == TxStatus.COMMITTED


@pytest.mark.slow
def test_branches_with_an_unknown_outcome_are_resolved_and_forgotten_one_at_a_time(
    shop: Shop, cli: CommandLine
) -> None:
    gtid, tag = shop.gtid(), cluster_tag(shop.cluster._node.cluster_uuid)
    first, second = shop.bqual(1), shop.bqual(2)
    cli("tx skip --original-is-stopped")
    for bqual in (first, second):
        gid = postgresql_gid(tag, gtid, bqual)
        assert "compare this branch with the other databases" in cli(f"tx show {gid}")
        assert f"COMMIT PREPARED '{gid}';" in cli(f"tx resolve {gid} --commit --force")
        assert f"ended by hand: branch {bqual.hex()}" in cli(f"tx show {gid}")
    cli(f"tx forget {gtid.hex()} --branch {first.hex()}")
    (note,) = json.loads(cli(f"tx show {gtid.hex()} --json"))["heuristics"]
    assert (note["branch"], note["outcome"]) == (second.hex(), "heuristic-commit")


def test_wrong_arguments_are_explained(shop: Shop, cli: CommandLine) -> None:
    resolve = f"resolve {shop.gtid().hex()} --abort --branch"
    for arguments, words in (
        ("show xyz", "give the 32 hexadecimal digits from an error or `coordlib tx list`"),
        ("show 1129271876_abc_def", "1129271876_abc_def is not a branch of a transaction of this cluster"),
        (f"{resolve} zz", "give the hexadecimal digits from `coordlib tx show` or `tx in-doubt`"),
        (f"{resolve} 00", "00 is not the name of a branch: see `coordlib tx show` or"),
        (f"show 0x{'FF' * 50}", "is not a branch of a transaction of this cluster"),
        ("list -n 0", "-n must be 1 or more"),
    ):
        assert words in cli.refusal(f"tx {arguments}")


def test_after_a_skip_transactions_without_a_record_have_an_unknown_outcome(shop: Shop, cli: CommandLine) -> None:
    kept, lost = shop.gtid(), shop.gtid()
    shop.commit(kept, shop.bqual(1))
    assert "--original-is-stopped" in cli.refusal("tx skip")
    assert shop.state(lost)[0] == TxStatus.NONE
    assert "have an unknown outcome" in cli("tx skip --original-is-stopped")
    assert shop.state(kept)[0] == TxStatus.COMMITTED
    assert shop.command(Transactions.resolve.encode(lost))[0] == TxStatus.UNKNOWN
    assert "restore from a backup" in cli(f"tx show {lost.hex()}")
    new, _ = shop.cluster._node.run(shop.cluster._node.component(Coordinator).gtids.mint_gen())
    shop.commit(new, shop.bqual(2))
    assert "since 1970" in cli.refusal("tx skip --original-is-stopped --not-before yesterday")
    far = str(shop.now_ms + 86_400_000)
    assert "clocks" in cli.refusal(f"tx skip --original-is-stopped --not-before {far}")
