"""
Scenarios are short scripts that drive a cluster of production nodes message by message.

`script` parses a scenario, `runner` executes its commands, and `assertions` implements `assert`. `cluster` provides the
processes, and `network` the connections between them. README.md describes the language.
"""

from __future__ import annotations

from tests.simulation.scenarios.runner import ScenarioRunner, run_scenario
from tests.simulation.scenarios.script import Command, Scenario, ScenarioError, parse, parse_file

__all__ = ["Command", "Scenario", "ScenarioError", "ScenarioRunner", "parse", "parse_file", "run_scenario"]
