"""Run every scenario in scripts/, and check that the runner itself reports failures."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.scenarios import ScenarioError, parse, parse_file, run_scenario

FILES = sorted(Path(__file__).resolve().parent.glob("scripts/*.txt"))
HEAD = "bug: example #1 - a defect\nwhy: Needed by the parser.\n"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    run_scenario(parse_file(path))


def _failure_of(body: str) -> str:
    """Run a scenario that must fail, and return the error message."""
    with pytest.raises(ScenarioError) as caught:
        run_scenario(parse("trial", HEAD + body))
    return str(caught.value)


def test_a_failed_assertion_shows_line_values_and_state() -> None:
    message = _failure_of("nodes n1 n2 n3 leader=n1\nappend n1\nassert committed n1 4\nsettle")
    assert message.startswith("trial.txt:5: assert committed n1 4\n  commit index of n1: expected = 4, seen 3\n")
    assert "n1    leader    1     n1    n1       3       3        1..4@1" in message
    assert "in transit: n1 -> n3  append term=1 prev=3@1 commit=3 [4@1]" in message


@pytest.mark.parametrize(
    ("body", "words"),
    [
        ("nodes n1 n2 n3\nsettle", "there is no `assert`"),
        ("nodes n1 n2 n3\nassert no leader", "last command must be `settle`"),
        ("elect n1\nsettle", "first command must be `nodes`"),
    ],
)
def test_an_incomplete_scenario_is_refused(body: str, words: str) -> None:
    with pytest.raises(ScenarioError, match=words):
        parse("trial", HEAD + body)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("deliver n1 n2 vote", "no vote from n1 to n2 is in transit"),
        ("drop n1 n2 heartbeat 3", "no heartbeat from n1"),
        ("wobble n1", "unknown command: wobble"),
        ("assert wobble n1", "no such assertion or operation: wobble"),
        ("restart n1", "n1 is already running"),
        ("tick n1 soon", "not a duration"),
        ("replay x", "x"),
    ],
)
def test_a_command_without_effect_is_an_error(line: str, words: str) -> None:
    """If a command could silently do nothing, a scenario could pass without reaching the situation it should test."""
    assert words in _failure_of(f"nodes n1 n2 n3 leader=n1\n{line}\nassert leader n1\nsettle")


def test_a_member_that_stops_unexpectedly_is_an_error() -> None:
    body = (
        "nodes n1 n2 n3 leader=n1\nfail n2 fsync\nappend n1\ndeliver n1 n2 append\nrun 10ms\nassert leader n1\nsettle"
    )
    assert "n2 stopped unexpectedly (storage-failed)" in _failure_of(body)


def test_a_cluster_without_progress_is_an_error() -> None:
    # Without two of the three members there is no quorum, so `settle` must fail.
    body = "nodes n1 n2 n3 leader=n1\nassert leader n1\nsettle without n1 n2"
    assert "did not happen within" in _failure_of(body)
