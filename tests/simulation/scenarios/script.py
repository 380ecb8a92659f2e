"""Parse a scenario: a header that describes the bug it guards against, followed by one command per line.

::

    bug: etcd #11456 - a waiter gets the lock after its own lease has expired
    why: The lock went to the next waiter without a check of its lease.

    nodes n1 n2 n3 leader=n1 sessions     # a comment
    ...
    settle
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import NamedTuple

__all__ = ["Command", "Scenario", "ScenarioError", "parse", "parse_file"]


class ScenarioError(AssertionError):
    """A scenario is invalid or has failed. The message gives the file, the line and the actual values."""


class Command(NamedTuple):
    """One line: a command with its words and its `key=value` options."""

    line: int
    text: str
    name: str
    words: tuple[str, ...]
    options: dict[str, str]


class Scenario(NamedTuple):
    name: str
    bug: str  # a public bug, or a section of a paper
    title: str
    why: str
    commands: tuple[Command, ...]


def parse_file(path: Path) -> Scenario:
    """Parse a scenario file, and name the scenario after the file."""
    return parse(path.stem, path.read_text(encoding="utf-8"))


def parse(name: str, text: str) -> Scenario:
    """
    Parse a scenario.

    Raises:
        ScenarioError: The scenario names no bug, asserts nothing, or does not end with `settle`.
    """
    head: dict[str, str] = {}
    commands: list[Command] = []
    for number, line in enumerate(text.splitlines(), 1):
        key, colon, rest = line.partition(":")
        if colon and key in ("bug", "why") and not commands:
            head[key] = f"{head[key]} {rest.strip()}" if key in head else rest.strip()
            continue
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            raise ScenarioError(f"{name}.txt:{number}: {error}: {line}") from None
        if words:
            commands.append(_command(number, words))
    bug, dash, title = head.get("bug", "").partition(" - ")
    if not (bug and dash and title and head.get("why")):
        raise ScenarioError(f"{name}.txt:1: the first lines must be `bug: SOURCE - TITLE` and `why: TEXT`")
    if not commands or commands[0].name != "nodes":
        raise ScenarioError(f"{name}.txt:{commands[0].line if commands else 1}: the first command must be `nodes`")
    if commands[-1].name != "settle" or any(command.name == "settle" for command in commands[:-1]):
        raise ScenarioError(
            f"{name}.txt:{commands[-1].line}: the last command must be `settle`, which may appear only once"
        )
    if not any(command.name == "assert" for command in commands):
        raise ScenarioError(f"{name}.txt:{commands[-1].line}: there is no `assert`")
    return Scenario(name, bug, title, head["why"], tuple(commands))


def _command(number: int, words: list[str]) -> Command:
    options = {}
    plain = []
    for word in words[1:]:
        key, equals, value = word.partition("=")
        if equals and key.isidentifier() and value:
            options[key] = value
        else:
            plain.append(word)
    return Command(number, " ".join(words), words[0], tuple(plain), options)
