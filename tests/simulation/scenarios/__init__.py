"""Scenarios: short texts that drive a cluster of production nodes message by message.

`script` parses them, `play` runs their commands, `claims` has their assertions, `stage` the processes, `wires` the
network. README.md describes the language.
"""

from __future__ import annotations

from tests.simulation.scenarios.play import Play, run_scenario
from tests.simulation.scenarios.script import Command, Scenario, ScenarioError, parse, parse_file

__all__ = ["Command", "Play", "Scenario", "ScenarioError", "parse", "parse_file", "run_scenario"]
