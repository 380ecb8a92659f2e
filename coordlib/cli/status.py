"""`coordlib status`: show the status that each member reports of itself. Needs no quorum and opens no session."""

from __future__ import annotations

import argparse
import json
import os

from coordlib.cli.client import format_table
from coordlib.cli.settings import client_settings
from coordlib.errors import StartError
from coordlib.monitoring.health import Survey
from coordlib.monitoring.observer import Observer
from coordlib.node import fork

__all__ = ["render", "run"]


def run(arguments: argparse.Namespace) -> int:
    """
    Return 0 if there is a leader, and all members answer that the settings or --endpoint name; else 1.

    So a probe of one member does not fail because another one is down. Raise if no member answers.
    """
    settings = client_settings(arguments, f"status-{os.getpid()}")
    if arguments.watch:
        with fork.importing_extra("rich"):
            from coordlib.cli.watch import watch

        return watch(settings)
    try:
        with Observer(settings) as observer:
            survey = observer.survey()
            names = observer.driver.ask_names()
    except StartError as error:
        if not arguments.json:
            raise
        reasons = [line.removeprefix("  - ") for line in error.message.splitlines()]
        print(json.dumps({"cluster": settings.cluster, "members": {}, "problems": reasons}))
        return 2
    if arguments.json:
        answer = {"cluster": settings.cluster, "members": survey.statuses, "problems": survey.problems()}
        print(json.dumps(answer, sort_keys=True))
    else:
        print(render(survey))
    are_named_up = all(names.get(named) in survey.statuses for named in settings.endpoints)
    are_all_up = all(
        name in survey.statuses for name in survey.endpoints
    )  # the settings may name former members
    return 0 if survey.leader and (are_named_up or are_all_up) else 1


def render(survey: Survey) -> str:
    """Return the status as text: a table of the members, then the problems."""
    columns = ("member", "role", "term", "commit", "applied", "lag", "sessions", "clients", "endpoint")
    rows = [
        (name, survey.role(name), *_numbers(survey, name), where) for name, where in survey.endpoints.items()
    ]
    lines = [f"cluster {survey.cluster!r}: {survey.headline}", "", *format_table([columns, *rows])]
    for title, texts in (
        ("problems:", survey.problems()),
        ("since the members started:", list(survey.incidents())),
    ):
        if texts:
            lines += ["", title, *(f"  - {text}" for text in texts)]
    return "\n".join(lines)


def _numbers(survey: Survey, name: str) -> list[object]:
    status = dict(survey.statuses.get(name, {}))
    if "applied_index" in status:
        status["lag"] = survey.lag(name)
    return [
        status.get(key, "-")
        for key in ("term", "commit_index", "applied_index", "lag", "sessions", "clients")
    ]
