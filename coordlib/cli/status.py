"""`coordlib status`: show the status that each member reports. It works without a quorum and opens no session."""

from __future__ import annotations

import argparse
import json
import os

from coordlib.cli.client import format_table, local_member
from coordlib.cli.options import ENVIRONMENT_HELP, add_connection_options
from coordlib.cli.output import show
from coordlib.cli.settings import client_settings
from coordlib.errors import StartError
from coordlib.monitoring.health import Survey, by_shard, format_rate, headline_of, problems_of
from coordlib.monitoring.observer import MonitoringClient
from coordlib.system import fork

__all__ = ["add_arguments", "render", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "The exit code is 0 if there is a leader and every member named by --endpoints or the settings responds. "
        "It is 1 if one of those hosts answers but is not a member of this cluster. " + ENVIRONMENT_HELP
    )
    add_connection_options(parser)
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--watch", action="store_true", help="show a live view of members, locks and more until Ctrl-C")
    form.add_argument("--json", action="store_true", help="print the members' complete status as a JSON object")


def run(arguments: argparse.Namespace) -> int:
    """
    Print the status of the cluster, and return the exit code.

    The code is 0 if every shard has a leader and all members named by the settings or `--endpoints` respond, and 1
    otherwise. A probe of one member therefore does not fail because another is down. The code is also 1 if a named host
    answers but is not a member. If no member responds, raise `StartError`, or with `--json` print the reasons and
    return 2.
    """
    settings = client_settings(arguments, f"status-{os.getpid()}")
    if arguments.watch:
        with fork.importing_extra("rich"):
            from coordlib.cli.watch import watch

        with local_member(arguments):
            return watch(settings)
    try:
        with local_member(arguments), MonitoringClient(settings) as observer:
            observer.check_hosts()
            surveys = observer.surveys()
            names = observer.driver.names
    except StartError as error:
        if not arguments.json:
            raise
        reasons = [line.removeprefix("  - ") for line in error.message.splitlines()]
        show(json.dumps({"cluster": settings.cluster, "members": {}, "problems": reasons}))
        return 2
    if arguments.json:
        answer = {"cluster": settings.cluster, "members": surveys[0].statuses, "problems": problems_of(surveys)}
        shards = {"shards": [survey.statuses for survey in surveys]} if len(surveys) > 1 else {}
        show(json.dumps({**answer, **shards}, sort_keys=True))
    else:
        show(*render(*surveys))
    if surveys[0].strangers:
        return 1
    are_named_up = all(names.get(named) in survey.statuses for named in settings.endpoints for survey in surveys)
    are_all_up = not any(survey.silent for survey in surveys)  # the settings may name former members
    return 0 if all(survey.leader for survey in surveys) and (are_named_up or are_all_up) else 1


def render(*surveys: Survey) -> list[str]:
    """Format the status as lines of text, with a table of the members followed by any problems."""
    columns = ("shard", "member", "role", "term", "commit", "applied", "lag", "sessions", "clients", "endpoint")
    rows = [
        (index, name, survey.role(name), *_numbers(survey, name), where)
        for index, survey in enumerate(surveys)
        for name, where in survey.endpoints.items()
    ]
    table = format_table([row if len(surveys) > 1 else row[1:] for row in (columns, *rows)])
    lines = [f"cluster {surveys[0].cluster!r}: {headline_of(surveys)}", "", *table]
    if surveys[0].statuses:
        lines += ["", f"log: {surveys[0].log}"]
    if rates := [f"{format_rate(rate)} {name}" for name, rate in surveys[0].rates.items()]:
        lines.append(f"transactions: {' and '.join(rates)} per second")
    for title, texts in (
        ("problems:", problems_of(surveys)),
        ("since the members started:", by_shard([survey.incidents() for survey in surveys])),
    ):
        if texts:
            lines += ["", title, *(f"  - {text}" for text in texts)]
    return lines


def _numbers(survey: Survey, name: str) -> list[object]:
    status = dict(survey.statuses.get(name, {}))
    if "applied_index" in status:
        status["lag"] = survey.lag(name)
    return [status.get(key, "-") for key in ("term", "commit_index", "applied_index", "lag", "sessions", "clients")]
