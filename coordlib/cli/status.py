"""
`coordlib status`: show the status that each member reports. It works without a quorum and opens no session.

A *survey* is the set of statuses that the members reported for one shard. A cluster without shards has one survey.
"""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Sequence
from contextlib import nullcontext

from coordlib.cli.options import ENVIRONMENT_HELP, add_connection_options
from coordlib.cli.output import format_table, show
from coordlib.cli.settings import client_settings, local_member
from coordlib.errors import StartError
from coordlib.monitoring.health import Survey, by_shard, format_rate, headline_of, problems_of
from coordlib.monitoring.observer import MonitoringClient
from coordlib.system import fork

__all__ = ["add_arguments", "render", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = (
        "The exit code is 0 if there is a leader and every member named by --endpoints or the settings responds. "
        "It is 1 if one of those hosts answers but is not a member of this cluster, which --watch does not check. "
        "A member is reported as behind from about ten seconds or 20,000 entries, and a transaction as unfinished "
        "after a minute. " + ENVIRONMENT_HELP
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

        with local_member(arguments) or nullcontext():
            return watch(settings)
    try:
        with local_member(arguments) or nullcontext(), MonitoringClient(settings) as observer:
            # Ask each endpoint which cluster it belongs to, so that the surveys can report hosts of other clusters.
            observer.check_hosts()
            surveys = observer.surveys()
            names_by_endpoint = observer.driver.names
    except StartError as error:
        if not arguments.json:
            raise
        # The message is a heading followed by a bulleted list. Report each line as a problem, without its bullet.
        reasons = [line.removeprefix("  - ") for line in error.message.splitlines()]
        show(json.dumps({"cluster": settings.cluster, "members": {}, "problems": reasons}))
        return 2
    if arguments.json:
        answer: dict[str, object] = {
            "cluster": settings.cluster,
            "members": surveys[0].statuses,
            "problems": problems_of(surveys),
        }
        if len(surveys) > 1:
            answer["shards"] = [survey.statuses for survey in surveys]
        show(json.dumps(answer, sort_keys=True))
    else:
        show(*render(*surveys))
    requested = [names_by_endpoint.get(endpoint) for endpoint in settings.endpoints]
    return 0 if _is_healthy(surveys, requested) else 1


def _is_healthy(surveys: list[Survey], requested: list[str | None]) -> bool:
    """
    Return True if the exit code should be 0. See `run`.

    `requested` has the name of the member at each endpoint of the settings, or None if none was reached there.
    """
    if surveys[0].strangers:
        return False  # a host answers, but is not a member of this cluster
    if not all(survey.leader for survey in surveys):
        return False
    if not any(survey.silent for survey in surveys):
        return True  # every member answers, so any other endpoint in the settings belongs to a former member
    # Some member does not answer. That is only a failure if the settings or `--endpoints` name it.
    return all(name in survey.statuses for name in requested for survey in surveys)


def render(*surveys: Survey) -> list[str]:
    """Format the status as lines of text, with a table of the members followed by any problems."""
    first = surveys[0]
    lines = [f"cluster {first.cluster!r}: {headline_of(surveys)}", "", *_member_table(surveys)]
    if first.statuses:
        lines += ["", f"log: {first.log}"]
    rates = [f"{format_rate(rate)} {name}" for name, rate in first.rates.items()]
    if rates:
        lines.append(f"transactions: {' and '.join(rates)} per second")
    lines += _section("problems:", problems_of(surveys))
    lines += _section("since the members started:", by_shard([survey.incidents() for survey in surveys]))
    return lines


def _section(title: str, texts: list[str]) -> list[str]:
    if not texts:
        return []
    return ["", title, *(f"  - {text}" for text in texts)]


def _member_table(surveys: Sequence[Survey]) -> list[str]:
    header = ("shard", "member", "role", "term", "commit", "applied", "lag", "sessions", "clients", "endpoint")
    rows: list[tuple[object, ...]] = [header]
    for shard, survey in enumerate(surveys):
        for name, endpoint in survey.endpoints.items():
            rows.append((shard, name, survey.role(name), *_number_cells(survey, name), endpoint))
    if len(surveys) == 1:
        rows = [row[1:] for row in rows]  # without the column "shard"
    return format_table(rows)


def _number_cells(survey: Survey, name: str) -> list[object]:
    """Return the cells from "term" to "clients" for the member `name`, with "-" for those that it did not report."""
    status = dict(survey.statuses.get(name, {}))
    if "applied_index" in status:
        status["lag"] = survey.lag(name)
    return [status.get(key, "-") for key in ("term", "commit_index", "applied_index", "lag", "sessions", "clients")]
