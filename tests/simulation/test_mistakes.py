"""A quick form of `make simulate-mistakes`, which runs only the beginning of a few seeds."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.simulation import mistakes

GUIDE = Path(__file__).resolve().parents[2] / "docs/guide/testing-your-application.md"


@pytest.mark.slow
@pytest.mark.parametrize("scenario", mistakes.SCENARIOS)
def test_a_seed_finds_the_mistake_and_passes_its_correction(
    scenario: mistakes.Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mistakes, "SECONDS", 20)
    for seed in range(1, mistakes.SEEDS + 1):
        if not mistakes.is_right(scenario, seed, is_corrected=False):
            break
    else:
        pytest.fail("no seed found the mistake")
    assert mistakes.is_right(scenario, seed, is_corrected=True)


def test_the_guide_recommends_the_settings_that_were_measured() -> None:
    example = re.search(r"@pytest.mark.coordlib\((.*?)\).*?\.run\(seconds=(\d+)", GUIDE.read_text("utf-8"), re.DOTALL)
    assert example is not None
    assert eval(f"dict({example[1]})") == {"seeds": mistakes.SEEDS, **mistakes.SETTINGS}
    assert int(example[2]) == mistakes.SECONDS
