"""Tests of transactions over HTTP in the simulator. `make simulate-http` runs many more seeds."""

from __future__ import annotations

import pytest

from tests.simulation.web_services import simulate


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed == 1 else pytest.mark.slow) for seed in range(40)]
)
def test_transactions_over_http_keep_their_promises(seed: int) -> None:
    simulate(seed)
