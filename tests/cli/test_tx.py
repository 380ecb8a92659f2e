"""`coordlib tx`: showing transactions, and recording decisions of people."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from coordlib import Cluster
from coordlib.cli import main, tx
from coordlib.machine import commands
from coordlib.machine.transactions import Transactions, TxStatus
from coordlib.node.common.driver import monotonic_ms
from coordlib.ops.request import OpGen, Request
from coordlib.txn.gtid import (
    BranchName,
    bqual_text,
    cluster_tag,
    join_gtid,
    node_tag,
    postgresql_gid,
    resource_tag,
)
from coordlib.wire.messages import RequestKind
from tests.cli.conftest import Members

ENDED_SESSION = 1 << 40  # no session has this number


def ask(cluster: Cluster, kind: int, body: bytes) -> Any:
    def operation() -> OpGen[Any]:
        return commands.decode_reply((yield Request(kind, body, monotonic_ms() + 5000)))

    return cluster._node.run(operation())


class Shop:
    """A cluster with transactions that were decided without real participants, so that their state does not change."""

    def __init__(self, members: Members) -> None:
        self.cluster = members.clusters["solo"]
        self.now_ms, _, _ = ask(self.cluster, RequestKind.QUERY, Transactions.clock.encode())
        self._number = 0

    def gtid(self, age_ms: int = 0) -> bytes:
        self._number += 1
        return join_gtid(self.now_ms - age_ms, ENDED_SESSION, self._number)

    def bqual(self, number: int, decider: bytes = b"") -> bytes:
        return BranchName(resource_tag("orders"), node_tag("n1"), number, decider).pack()

    def command(self, body: bytes) -> Any:
        return ask(self.cluster, RequestKind.COMMAND, body)

    def commit(self, gtid: bytes, *bquals: bytes) -> None:
        participants = [("orders", f"n{number}", bqual) for number, bqual in enumerate(bquals)]
        assert (
            self.command(Transactions.decide.encode(gtid, participants=participants))[0] == TxStatus.COMMITTED
        )

    def state(self, gtid: bytes) -> list[Any]:
        state: list[Any] = ask(self.cluster, RequestKind.QUERY, Transactions.state.encode(gtid))
        return state


@pytest.fixture
def shop(solo: Members, monkeypatch: pytest.MonkeyPatch) -> Shop:
    """Set the environment so that commands find the cluster."""
    for name, value in solo.environment.items():
        monkeypatch.setenv(name, value)
    return Shop(solo)


def output(capsys: pytest.CaptureFixture[str]) -> str:
    return capsys.readouterr().out


def test_decisions_are_listed_newest_first(shop: Shop, capsys: pytest.CaptureFixture[str]) -> None:
    """Committed and aborted ones. With --pending, only those with unfinished branches."""
    assert main(["tx", "list"]) == 0
    assert "no decided transactions" in output(capsys)
    old, aborted, pending = shop.gtid(5000), shop.gtid(3000), shop.gtid()
    shop.commit(old)
    shop.command(Transactions.resolve.encode(aborted))
    shop.commit(pending, shop.bqual(1), shop.bqual(2))
    assert main(["tx", "list"]) == 0
    rows = [line.split() for line in output(capsys).splitlines()[1:]]
    assert [row[0] for row in rows] == [pending.hex(), aborted.hex(), old.hex()]
    assert [row[2:] for row in rows] == [["committed", "2"], ["aborted", "resolved", "0"], ["committed", "0"]]
    assert main(["tx", "list", "--pending", "--json"]) == 0
    (row,) = json.loads(output(capsys))
    assert row["transaction"] == pending.hex()
    assert main(["tx", "list", "-n", "1"]) == 0
    assert "... and older ones (-n)" in output(capsys)


class FakeClient:
    """A cluster with transactions of these ages, in ms. Counts the rows that are read."""

    def __init__(self, *ages_ms: int) -> None:
        self._now_ms = 1_800_000_000_000
        self.gtids = sorted(
            join_gtid(self._now_ms - age_ms, number, 0) for number, age_ms in enumerate(ages_ms, start=1)
        )
        self.read = 0

    def now_ms(self) -> int:
        return self._now_ms

    def decisions(self, *, is_only_pending: bool, after: bytes) -> Iterator[Any]:
        for gtid in self.gtids[bisect_right(self.gtids, after) :]:
            self.read += 1
            yield (gtid,)


DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("ages_ms", "read_max"),
    [
        ((), 0),
        ((DAY_MS, 10, 9), 40),
        (range(0, DAY_MS, 1000), 3_000),  # one a second
        (range(DAY_MS, DAY_MS + 60_000), 30_000),  # many old ones, and none since
        ((DAY_MS,) * 8_000, 200_000),  # all at the same moment
        ((*(DAY_MS,) * 8_000, 5), 200_000),
        ((-5000, *range(0, DAY_MS, 1000)), 3_000),  # minted ahead of transaction time
    ],
)
def test_only_the_newest_part_of_a_long_list_is_read(ages_ms: Sequence[int], read_max: int) -> None:
    """The result has the requested number of rows, and one more if there are more."""
    fake = FakeClient(*ages_ms)
    client: Any = fake
    for count in (1, 50):
        fake.read = 0
        rows = tx._newest(client, count, is_only_pending=False)
        assert [gtid for (gtid,) in rows] == fake.gtids[::-1][: count + 1]
        assert fake.read <= read_max


def test_a_branch_is_shown_with_the_statements_that_end_it(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is found by the transaction's name, and by its name in PostgreSQL."""
    gtid, bqual = shop.gtid(), shop.bqual(1)
    shop.commit(gtid, bqual)
    gid = postgresql_gid(cluster_tag(shop.cluster._node.cluster_uuid), gtid, bqual)
    for name in (gtid.hex(), gid):
        assert main(["tx", "show", name]) == 0
        out = output(capsys)
        assert "outcome: committed at log index" in out
        assert f"COMMIT PREPARED '{gid}';" in out
        assert f"'{bqual_text(bqual)}',1129271876;" in out
    assert "within half a minute" in out
    assert main(["tx", "show", shop.gtid().hex()]) == 0
    assert "its initiator has ended" in output(capsys)
    assert main(["tx", "show", gtid.hex(), "--json"]) == 0
    assert json.loads(output(capsys))["pending"][0]["branch"] == bqual.hex()


def test_old_unfinished_branches_change_the_exit_code(shop: Shop, capsys: pytest.CaptureFixture[str]) -> None:
    """Recovery finishes young ones, so people need not act."""
    assert main(["tx", "in-doubt"]) == 0
    assert "no unfinished branches" in output(capsys)
    shop.commit(shop.gtid(2000), shop.bqual(1))
    assert main(["tx", "in-doubt"]) == 0
    assert "unfinished for" in output(capsys)
    old = shop.gtid(300_000)
    shop.commit(old, shop.bqual(2))
    assert main(["tx", "in-doubt", "--json"]) == 1
    found = json.loads(output(capsys))
    assert found["pending"][0]["transaction"] == old.hex()
    assert found["oldest_s"] >= 300
    counts = shop.cluster.stats()["transactions"]
    assert counts["pending"] == 2
    assert counts["pending_oldest_ms"] >= 300_000


def test_an_undecided_transaction_can_be_aborted_but_not_committed(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """Only with --force. Without it nothing changes, and the message explains the risk. An earlier decision stands."""
    gtid = shop.gtid()
    assert main(["tx", "resolve", gtid.hex(), "--abort"]) == 2
    assert "can contradict" in capsys.readouterr().err
    assert main(["tx", "resolve", gtid.hex(), "--commit", "--force"]) == 2
    assert "cannot be committed by hand" in capsys.readouterr().err
    assert shop.state(gtid)[0] == TxStatus.NONE
    assert main(["tx", "resolve", gtid.hex(), "--abort", "--force"]) == 0
    assert "is aborted (resolved)" in output(capsys)
    assert shop.state(gtid)[0] == TxStatus.ABORTED
    assert shop.command(Transactions.decide.encode(gtid, participants=[("orders", "n1", shop.bqual(1))]))[
        0
    ] == (TxStatus.ABORTED)
    assert main(["tx", "resolve", gtid.hex(), "--abort", "--force"]) == 0
    assert "nothing to do" in output(capsys)


def test_a_branch_ended_by_hand_is_recorded_until_it_is_forgotten(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is no longer pending. The outcome of the transaction does not change."""
    gtid, gone, other = shop.gtid(), shop.bqual(1), shop.bqual(2)
    shop.commit(gtid, gone, other)
    assert main(["tx", "resolve", gtid.hex(), "--abort", "--branch", gone.hex()]) == 2
    assert "CONTRADICTS" in capsys.readouterr().err
    assert len(shop.state(gtid)[5]) == 2
    assert main(["tx", "resolve", gtid.hex(), "--abort", "--branch", gone.hex(), "--force"]) == 0
    assert "ROLLBACK PREPARED" in output(capsys)
    status, _, _, _, _, pending, notes = shop.state(gtid)
    assert status == TxStatus.COMMITTED
    assert [bqual for _, _, bqual in pending] == [other]
    assert [(bqual, outcome) for bqual, outcome, _, _ in notes] == [(gone, "heuristic-rollback")]
    assert main(["tx", "in-doubt"]) == 1
    assert "by coordlib tx" in output(capsys)
    assert main(["tx", "forget", gtid.hex()]) == 0
    assert "forgotten" in output(capsys)
    assert shop.state(gtid)[6] == []
    assert [bqual for _, _, bqual in shop.state(gtid)[5]] == [other]
    assert main(["tx", "forget", gtid.hex()]) == 2
    assert "Unfinished branches cannot be forgotten" in capsys.readouterr().err


def test_a_branch_of_a_last_resource_is_never_decided_in_the_log(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """The last resource may have committed. So the command only records the people's decision."""
    gtid, bqual = shop.gtid(), shop.bqual(1, resource_tag("notes"))
    gid = postgresql_gid(cluster_tag(shop.cluster._node.cluster_uuid), gtid, bqual)
    assert main(["tx", "show", gid]) == 0
    assert "last resource" in output(capsys)
    assert main(["tx", "resolve", gid, "--commit", "--force"]) == 0
    assert f"COMMIT PREPARED '{gid}';" in output(capsys)
    assert shop.state(gtid)[0] == TxStatus.NONE
    assert [outcome for _, outcome, _, _ in shop.state(gtid)[6]] == ["heuristic-commit"]


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (["show", "12x"], "32 hexadecimal digits"),
        (["show", "1129271876_abc_def"], "not a branch of a transaction of this cluster"),
        (["resolve", "00" * 16, "--abort", "--branch", "zz"], "hexadecimal digits"),
        (["resolve", "00" * 16, "--abort", "--branch", "ff"], "not the name of a branch"),
        (["list", "-n", "0"], "-n"),
    ],
)
def test_wrong_arguments_are_explained(
    shop: Shop, arguments: list[str], word: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["tx", *arguments]) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert word in captured.err


def test_after_a_skip_unknown_transactions_have_an_unknown_outcome(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """It needs the confirmation that the original is stopped. New transactions work as before, and a repetition is safe."""
    kept, lost = shop.gtid(), shop.gtid()
    shop.commit(kept, shop.bqual(1))
    assert main(["tx", "skip"]) == 2
    assert "--original-is-stopped" in capsys.readouterr().err
    assert shop.state(lost)[0] == TxStatus.NONE
    assert main(["tx", "skip", "--original-is-stopped"]) == 0
    assert "have an unknown outcome" in output(capsys)
    assert shop.state(kept)[0] == TxStatus.COMMITTED
    assert shop.command(Transactions.resolve.encode(lost))[0] == TxStatus.UNKNOWN
    assert main(["tx", "show", lost.hex()]) == 0
    assert "restore from a backup" in output(capsys)
    new, _ = shop.cluster._node.run(shop.cluster._coordinator.name_gen())
    shop.commit(new, shop.bqual(2))
    assert main(["tx", "skip", "--original-is-stopped", "--not-before", "yesterday"]) == 2
    assert "since 1970" in capsys.readouterr().err
    far = str(shop.now_ms + 86_400_000)
    assert main(["tx", "skip", "--original-is-stopped", "--not-before", far]) == 2
    assert "clocks" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (
            ["show", "xyz"],
            "'xyz' is not the name of a transaction: give the 32 hexadecimal digits from an error or `coordlib tx list`",
        ),
        (
            ["show", "1129271876_abc_def"],
            "1129271876_abc_def is not a branch of a transaction of this cluster",
        ),
        (
            ["resolve", "--abort", "--branch", "zz", "00" * 16],
            "give the hexadecimal digits from `coordlib tx show` or `tx in-doubt`",
        ),
        (
            ["resolve", "--abort", "--branch", "00", "00" * 16],
            "00 is not the name of a branch: see `coordlib tx show` or",
        ),
        (["list", "-n", "0"], "-n must be 1 or more"),
    ],
)
def test_the_error_for_a_wrong_name_describes_a_right_one(
    shop: Shop, capsys: pytest.CaptureFixture[str], arguments: list[str], words: str
) -> None:
    assert main(["tx", *arguments]) == 2
    assert words in capsys.readouterr().err
