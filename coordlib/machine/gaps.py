"""
The revisions and positions that restores have lost.

Nobody knows how far the original cluster went after its backup. So a restore skips all numbers that it can have given, and
records them as a *gap*. Whoever brings a number in a gap has seen writes that are gone.

A gap is `[kept, resumed]`: the last number of the backup, and the one before the first new number. Both stand for the same
moment, and those between them are lost. Gaps are in ascending order.
"""

from typing import TypeAlias

from coordlib.errors import RevisionCompacted

__all__ = ["Gaps", "check_not_lost", "with_gaps", "without_gaps"]

Gaps: TypeAlias = list[list[int]]


def check_not_lost(gaps: Gaps, what: str, number: int) -> None:
    """
    Check a revision or position that comes from an application. `what` is one of these two words.

    Raises:
        RevisionCompacted: It is in a gap. The error has `kept`, and `oldest` is the first number after the gap.
    """
    for kept, resumed in gaps:
        if kept < number < resumed:
            raise RevisionCompacted(
                f"{what} {number} is lost: the cluster was restored to {what} {kept}, and went on with {resumed + 1}. "
                "What you have built from it may have writes that are gone: build it anew",
                revision=number,
                oldest=resumed + 1,
                kept=kept,
            )


def without_gaps(gaps: Gaps, number: int) -> int:
    """How many numbers up to this one are outside of gaps."""
    skipped = 0
    for kept, resumed in gaps:
        skipped += max(0, min(number, resumed) - kept)
    return number - skipped


def with_gaps(gaps: Gaps, count: int) -> int:
    """The lowest number for which `without_gaps` gives this count."""
    number = count
    for kept, resumed in gaps:
        if number > kept:
            number += resumed - kept
    return number
