"""
Removing what an earlier request has left in the context of a new one.

Lock keepers, savepoints and `outside_transaction()` need no attention, because each applies only within its own
transaction.
"""

from __future__ import annotations

from coordlib.api.context.scope import TransactionBlock, current_block
from coordlib.api.locks.acquisition import hold_references
from coordlib.txn.calls import current_declaration

__all__ = ["clear_context", "leave_finished_transactions"]


def clear_context() -> None:
    """Leave all transactions, lock blocks and declarations. Call this before any code of the application has run."""
    if current_block.get() or hold_references.get() or current_declaration.get():
        current_block.set(None)
        hold_references.set(())
        current_declaration.set(None)


def leave_finished_transactions() -> None:
    """Leave the transactions that have finished. A running one stays, because an outer middleware may have begun it."""
    while isinstance(block := current_block.get(), TransactionBlock) and not block.scope.is_open:
        current_block.set(block.outer)
        current_declaration.set(None)
