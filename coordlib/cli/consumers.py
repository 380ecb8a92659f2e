"""`coordlib consumers`: list the consumers of events, and deal with what a consumer group has set aside."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from coordlib.api.admin.admin import Admin
from coordlib.api.consumers import parked_events
from coordlib.api.consumers.group_state import GroupKeys, HeldEvent, HoldStatus
from coordlib.api.consumers.group_types import HandledType, covers, types_by_worker
from coordlib.api.consumers.progress import read_groups, read_projections
from coordlib.cli.client import Client
from coordlib.cli.options import add_actions, add_list_options
from coordlib.cli.output import show, show_error
from coordlib.cli.values import print_rows
from coordlib.errors import UsageError
from coordlib.monitoring.consumers import Ask, Lag

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    listing = action("list", "list the consumer groups, and the projections that keep their position in the cluster")
    parked = action("parked", "list the events that a group has given up, or at which it holds a stream")
    retry = action("retry", "ask the group's workers to attempt parked events now; exit code 1 if one is missing")
    discard = action("discard", "remove parked events without handling them; exit code 1 if one is missing")
    retire = action("retire", "let a group skip a type whose handler you have removed; exit code 1 if it is unknown")
    for sub in (parked, retry, discard, retire):
        sub.add_argument("group", metavar="GROUP")
    for sub in (listing, parked):
        add_list_options(sub)
    retry.add_argument("positions", metavar="POSITION", type=int, nargs="*", help="default: all that have failed")
    discard.add_argument("positions", metavar="POSITION", type=int, nargs="+")
    retire.add_argument("type", metavar="TYPE", help="the name under which the events are stored")


def run(arguments: argparse.Namespace) -> int:
    with Client(arguments) as client:
        if arguments.action == "list":
            return _list(arguments, client)
        keys = GroupKeys(client.node, arguments.group)
        if not any(group.name == keys.name for group in read_groups(_asks(client))):
            raise UsageError(f"there is no consumer group {keys.name!r}. `coordlib consumers list` shows the names")
        if arguments.action == "retire":
            return _retire(arguments, client)
        actions = {"parked": _parked, "retry": _retry, "discard": _discard}
        return actions[arguments.action](arguments, keys)


def _asks(client: Client) -> list[Ask]:
    return [partial(client.query, to=shard) for shard in client.shards]


def _list(arguments: argparse.Namespace, client: Client) -> int:
    rows = []
    for group in read_groups(_asks(client)):
        rows.append(_row(group.name, "group", group.lag, workers=group.workers, parked=group.parked, held=group.held))
    for name, lag in read_projections(_asks(client)).items():
        rows.append(_row(name, "projection", lag, workers=None, parked=None, held=None))
    print_rows(arguments, sorted(rows, key=lambda row: row["name"]), empty="no consumers")
    return 0


def _row(name: str, kind: str, lag: Lag, **counts: int | None) -> dict[str, Any]:
    return {"name": name, "kind": kind, "lag": lag.events, "lag_seconds": lag.age_ms // 1000, **counts}


def _parked(arguments: argparse.Namespace, keys: GroupKeys) -> int:
    _revision, items = keys.node.run(keys.claims.read_gen())
    handled = set[HandledType]().union(*types_by_worker(items).values())
    rows = (
        {
            "position": hold.position,
            "stream": hold.stream,
            "type": hold.type,
            "state": _state(hold, handled),
            "error": hold.error,
        }
        for hold in keys.node.run(parked_events.list_gen(keys))
    )
    print_rows(arguments, rows, empty="no parked events")
    return 0


def _state(hold: HeldEvent, handled: set[HandledType]) -> str:
    if hold.status is HoldStatus.PARKED:
        return "given up"
    if hold.status is HoldStatus.LOST:
        return "lost"
    if hold.error:
        return "retrying"
    return "catching up" if covers(handled, hold.type, hold.stream) else "needs a handler"


def _retry(arguments: argparse.Namespace, keys: GroupKeys) -> int:
    positions = arguments.positions
    if not positions:
        holds = keys.node.run(parked_events.list_gen(keys))
        positions = [hold.position for hold in holds if hold.error and hold.status is not HoldStatus.LOST]
    retried = [position for position in positions if keys.node.run(parked_events.retry_gen(keys, position))]
    show(f"events that the workers will attempt again: {len(retried)}")
    return _report_missing(keys, set(arguments.positions).difference(retried))


def _discard(arguments: argparse.Namespace, keys: GroupKeys) -> int:
    positions = set(arguments.positions)
    discarded = [position for position in positions if keys.node.run(parked_events.discard_gen(keys, position))]
    show(f"discarded events: {len(discarded)}")
    return _report_missing(keys, positions.difference(discarded))


def _report_missing(keys: GroupKeys, positions: set[int]) -> int:
    for position in sorted(positions):
        show_error(f"coordlib consumers: the group {keys.name!r} has no parked event at position {position}")
    return 1 if positions else 0


def _retire(arguments: argparse.Namespace, client: Client) -> int:
    if Admin(client.node).retire_event_type(arguments.group, arguments.type):
        return 0
    show_error(f"coordlib consumers: the group {arguments.group!r} does not wait for events of type {arguments.type!r}")
    return 1
