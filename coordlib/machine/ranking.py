"""
An index that keeps names in order of a changing score, so that the lowest and the highest are found without a search.

For example, `locks` ranks locks by their waiters, and `map_histories` ranks maps by the size of their history.
"""

from bisect import bisect_left, insort

__all__ = ["Ranking"]


class Ranking:
    """
    Names, ordered by an integer score and then by name.

    Attributes:
        entries: The (score, name) pairs in ascending order.
        scores: The score of each name.
    """

    def __init__(self) -> None:
        self.entries: list[tuple[int, bytes]] = []
        self.scores: dict[bytes, int] = {}

    def set(self, name: bytes, score: int | None) -> None:
        """Set the score of `name`, or remove the name if `score` is None."""
        previous = self.scores.get(name)
        if score == previous:
            return
        if previous is not None:
            del self.entries[bisect_left(self.entries, (previous, name))]
            del self.scores[name]
        if score is not None:
            insort(self.entries, (score, name))
            self.scores[name] = score

    def up_to(self, score: int) -> list[bytes]:
        """Return the names whose score is at most `score`."""
        end = bisect_left(self.entries, (score + 1, b""))  # this pair sorts before every entry with a higher score
        return [name for _, name in self.entries[:end]]
