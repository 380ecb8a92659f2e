"""The error that ends a simulated run when a check fails."""

from __future__ import annotations

__all__ = ["Violation"]


class Violation(AssertionError):
    """Raised when a simulation detects a broken guarantee. `check` is the name of the check that detected it."""

    def __init__(self, check: str, message: str) -> None:
        super().__init__(f"{check}: {message}")
        self.check = check
        self.message = message
        self.at_ms = 0  # the simulated time of the violation, which the code that catches it may fill in
