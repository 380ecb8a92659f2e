"""Tests of global transaction ids (gtids), branch qualifiers (bquals), and their text forms in databases."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.errors import InvariantViolation
from coordlib.txn import gtid as names
from coordlib.txn.gtid import BranchName, GtidMinter

GTIDS = st.binary(min_size=16, max_size=16)
TAGS = st.binary(min_size=5, max_size=5)
BRANCHES = st.builds(
    BranchName,
    TAGS,
    st.binary(min_size=2, max_size=2),
    st.integers(0, 255),
    st.binary(max_size=names.EVIDENCE_SIZE_MAX),
    st.just(0),
    st.just(0),
)
BRANCHES |= st.builds(
    lambda name, execution, deadline_ms: name._replace(execution=execution, deadline_ms=deadline_ms),
    BRANCHES,
    st.integers(1, 1 << 62),
    st.integers(0, (1 << 48) - 1),
)


@given(times=st.lists(st.integers(0, 1 << 40), min_size=1, max_size=50), session=st.integers(1, (1 << 63) - 1))
def test_gtids_increase_even_if_the_estimated_time_goes_back(times: list[int], session: int) -> None:
    minter = GtidMinter()
    minted = [minter.mint(time, session) for time in times]
    assert minted == sorted(set(minted))
    assert all(gtid[6:14] == session.to_bytes(8) for gtid in minted)
    assert all(names.mint_ms_of(gtid) >= time for gtid, time in zip(minted, times, strict=True))


def test_a_full_counter_carries_into_the_next_millisecond() -> None:
    minter = GtidMinter()
    minted = [minter.mint(5, 7) for _ in range(70_000)]
    assert minted == sorted(set(minted))
    assert {5, 6} == {names.mint_ms_of(gtid) for gtid in minted}


def test_a_time_beyond_48_bits_is_refused() -> None:
    minter = GtidMinter()
    assert minter.mint((1 << 48) - 1, 1)[:6] == b"\xff" * 6
    with pytest.raises(InvariantViolation):
        minter.mint(1 << 48, 1)


@given(branch=BRANCHES, evidence=st.binary(max_size=names.EVIDENCE_SIZE_MAX))
def test_adding_evidence_changes_no_other_field_of_a_bqual(branch: BranchName, evidence: bytes) -> None:
    bqual = names.with_evidence(branch._replace(evidence=b"").pack(), evidence)
    assert BranchName.unpack(bqual) == branch._replace(evidence=evidence)


@given(cluster=TAGS, other=TAGS, gtid=GTIDS, branch=BRANCHES)
def test_names_fit_database_limits_and_survive_a_round_trip(
    cluster: bytes, other: bytes, gtid: bytes, branch: BranchName
) -> None:
    bqual = branch.pack()
    assert BranchName.unpack(bqual) == branch
    gtrid, text = names.gtrid_of(cluster, gtid), names.bqual_text(bqual)
    assert len(gtrid) == 34
    assert 15 <= len(text) <= 63  # XA allows at most 64 bytes
    assert set(gtrid + text) <= set("0123456789ABCDEFGHIJKLMNOPQRSTUV")
    assert names.parse_gtrid(cluster, gtrid) == gtid
    assert names.parse_bqual(text) == bqual
    gid = names.postgresql_gid(cluster, gtid, bqual)
    assert len(gid) < 200
    assert gid.startswith("1129271876_")
    assert names.parse_postgresql_gid(cluster, gid) == (gtid, bqual)
    if other != cluster:
        assert names.parse_gtrid(other, gtrid) is None
        assert names.parse_postgresql_gid(other, gid) is None


@given(bqual=st.binary(max_size=40))
def test_every_bqual_has_one_encoding(bqual: bytes) -> None:
    name = BranchName.unpack(bqual)
    assert name is None or name.pack() == bqual


def test_a_truncated_bqual_is_refused() -> None:
    full = BranchName(b"12345", b"ab", 1, b"e", 7, 9000).pack()
    assert [len(full[:end]) for end in range(len(full)) if BranchName.unpack(full[:end])] == []


@given(text=st.text(max_size=60))
def test_transaction_names_of_other_applications_are_ignored(text: str) -> None:
    cluster = names.cluster_tag(b"shop")
    assert names.parse_gtrid(cluster, text) is None
    assert names.parse_postgresql_gid(cluster, text) is None
    assert names.parse_postgresql_gid(cluster, f"1129271876_{text}_{text}") is None


@pytest.mark.parametrize("gtrid", ["lower", "0", "=", "0" * 33 + "1", " " + "0" * 33])
def test_a_non_canonical_name_is_ignored(gtrid: str) -> None:
    assert names.parse_gtrid(b"\0" * 5, gtrid) is None


def test_the_names_never_change() -> None:
    """Databases store these names, and a new version must find the branches that an old version prepared."""
    cluster, resource = names.cluster_tag(b"shop"), names.resource_tag("orders")
    gtid = names.join_gtid(1_700_000_000_123, 42, 3)
    assert gtid.hex() == "018bcfe5687b000000000000002a0003"
    bqual = BranchName(resource, names.node_tag("n1"), 1).pack()
    assert names.gtrid_of(cluster, gtid) == EXPECTED_GTRID
    assert names.bqual_text(bqual) == EXPECTED_BQUAL
    assert names.postgresql_gid(cluster, gtid, bqual) == EXPECTED_GID


EXPECTED_GTRID = "9EGVIRHM065SVPB8FC00000000000AG00C"
EXPECTED_BQUAL = "HHPGBCD1AR9G200"
EXPECTED_GID = "1129271876_OUVHVklSSE0wNjVTVlBCOEZDMDAwMDAwMDAwMDBBRzAwQw==_SEhQR0JDRDFBUjlHMjAw"
