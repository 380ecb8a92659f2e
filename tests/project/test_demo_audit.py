"""Check that the demo's audit detects each kind of violation and attributes it to the right guarantee."""

from __future__ import annotations

from typing import Any

import pytest

from examples.demo.books import Entry, Receipt, audit

RECEIPTS = [Receipt(1, "placed"), Receipt(2, "unknown"), Receipt(3, "refused"), Receipt(4, "unknown")]
ORDERS = {order: {"inventory": ["apples", 3], "billing": ["ada", 6]} for order in (1, 2)}
INVENTORY = [Entry(1, "apples", 3, 997), Entry(2, "apples", 3, 994)]
BILLING = [Entry(1, "ada", 6, 4994), Entry(2, "ada", 6, 4988)]


def failed_claims(receipts: list[Receipt] = RECEIPTS, billing: list[Entry] = BILLING) -> list[str]:
    findings = audit(receipts, ORDERS, {"inventory": INVENTORY, "billing": billing})
    return [claim.partition(":")[0] for claim, violations in findings.items() if violations]


def test_an_order_with_an_unknown_outcome_may_or_may_not_exist() -> None:
    assert failed_claims() == []


@pytest.mark.parametrize(
    ("claim", "changes"),
    [
        ("Transactions", {"billing": BILLING[:1]}),
        ("Transactions", {"billing": [*BILLING, Entry(3, "ada", 6, 4982)]}),
        ("Transactions", {"billing": [BILLING[0], Entry(2, "ada", 5, 4989)]}),
        ("Durability", {"receipts": [Receipt(5, "placed")]}),
        ("Durability", {"receipts": [Receipt(1, "refused")]}),
        ("Locks", {"billing": [BILLING[0], Entry(2, "ada", 6, 4994)]}),
        ("Ids", {"receipts": [*RECEIPTS, Receipt(1, "placed")]}),
    ],
)
def test_a_violation_is_attributed_to_the_right_guarantee(claim: str, changes: dict[str, Any]) -> None:
    assert failed_claims(**changes) == [claim]
