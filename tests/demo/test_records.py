"""The proofs of the demo: every kind of violation is reported."""

from __future__ import annotations

from collections.abc import Iterable

from examples.demo.records import (
    Exclusion,
    longest_gap_ns,
    parse_acknowledged,
    prove_counters,
    prove_exclusion,
    prove_writes,
)


def journal(*lines: str) -> Iterable[str]:
    return [f"{line}\n" for line in lines]


def test_two_holders_at_once_are_reported() -> None:
    proof = prove_exclusion(
        journal("enter 10 apples 1 100 0", "enter 11 apples 2 200 0", "leave 12 apples 1 100 0 done")
    )
    (violation,) = proof.violations
    for evidence in ("'apples' had two holders", "process 200", "(line 2)", "process 100", "since line 1"):
        assert evidence in violation


def test_a_token_that_does_not_rise_is_reported() -> None:
    """Equal and smaller tokens, even if the holders do not overlap."""
    for token in (7, 6):
        proof = prove_exclusion(
            journal(
                "enter 10 apples 7 100 0", "leave 11 apples 7 100 0 done", f"enter 12 apples {token} 200 0"
            )
        )
        (violation,) = proof.violations
        assert f"entered with token {token} (line 3)" in violation
        assert "had already had token 7 (line 1)" in violation


def test_the_hold_of_a_killed_process_ends_with_an_unknown_outcome() -> None:
    """The next holder is valid, and the time until it is measured."""
    proof = prove_exclusion(
        journal("enter 10 apples 1 100 0", "killed 20 100", "enter 3020 apples 2 200 0", "killed 4000 300")
    )
    assert proof.violations == []
    assert proof.handovers_ns == [("apples", 3000)]
    assert proof.unknown == {"apples": 2}


def test_the_death_of_another_process_ends_no_hold() -> None:
    proof = prove_exclusion(journal("enter 10 apples 1 100 0", "killed 20 300", "enter 30 apples 2 200 0"))
    assert len(proof.violations) == 1


def test_leaving_without_entering_is_reported() -> None:
    for line in ("leave 10 apples 1 100 0 done", "leave 10 pears 1 100 0 done"):
        proof = prove_exclusion(journal(line))
        assert "without having entered" in proof.violations[0]


def test_damaged_lines_are_reported() -> None:
    """An unknown word, a missing field, and a last line without its end."""
    proof = prove_exclusion(["stay 1 2 3\n", "enter 10 apples 1\n", "\n", "killed 20 100"])
    assert len(proof.violations) == 4
    assert all("is damaged" in violation for violation in proof.violations)


def exclusion(done: int, unknown: int = 0) -> Exclusion:
    return Exclusion(done + unknown, [], {"apples": done}, {"apples": unknown} if unknown else {}, [])


def test_lost_and_invented_updates_are_reported() -> None:
    for found in ("4", "8", "None"):
        (violation,) = prove_counters(exclusion(5, 2), {"a": {"apples": found}})
        assert "member a counts" in violation
        assert "5 were acknowledged" in violation


def test_a_missing_counter_is_reported() -> None:
    assert len(prove_counters(exclusion(5), {"a": {}})) == 1


def test_damaged_and_repeated_acknowledgements_are_reported() -> None:
    merged = parse_acknowledged({"x": ["30 k3 3\n", "40 k3 3\n", "50 k5\n", "60 k6 6"]})
    assert [word for text in merged.violations for word in ("twice", "damaged") if word in text] == [
        "twice",
        "damaged",
        "damaged",
    ]


def test_writes_that_are_not_on_all_members_are_reported() -> None:
    full = {"k1": "1", "k2": "2"}
    assert prove_writes(full, {"a": full, "b": full, "c": full}) == []
    (missing,) = prove_writes(full, {"a": full, "b": {"k1": "1"}, "c": full})
    assert missing == "write k2 = 2 was acknowledged, but is None on b"
    (wrong,) = prove_writes(full, {"a": full, "b": full, "c": {"k1": "1", "k2": "9"}})
    assert wrong.endswith("9 on c")


def test_the_longest_gap_includes_both_ends() -> None:
    assert longest_gap_ns([10, 20, 70, 80], 10, 80) == 50
    assert longest_gap_ns([10, 70, 75], 10, 80) == 60
    assert longest_gap_ns([], 10, 80) == 70
    assert longest_gap_ns([0, 5, 50, 500], 10, 80) == 40
