"""`coordlib streams`: list, read and follow event streams, or append an event."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

from coordlib import ANY
from coordlib.api.cluster.cluster import Cluster
from coordlib.api.feeds.positions import with_part
from coordlib.api.streams.events import Event
from coordlib.cli.client import Client
from coordlib.cli.options import add_actions, add_list_options
from coordlib.cli.output import show
from coordlib.cli.values import parse_json, print_rows, read_argument, to_json
from coordlib.errors import UsageError
from coordlib.machine.stream_replies import StreamRow
from coordlib.machine.streams import Streams
from coordlib.sharding import EVENTS_TAG, shard_of, tag_of

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    listing = action("list", "list the streams")
    listing.add_argument("--prefix", help="only names that begin with this text")
    read = action("read", "print the events of a stream")
    append = action("append", "append one event, and print the new version of the stream")
    for sub in (read, append):
        sub.add_argument("stream", metavar="STREAM")
    read.add_argument("--after", metavar="VERSION", type=int, default=0, help="show only events after this version")
    read.add_argument("--backward", action="store_true", help="show the newest event first")
    for sub in (listing, read):
        add_list_options(sub)
    append.add_argument("type", metavar="TYPE")
    append.add_argument("data", metavar="DATA", help="a JSON object, or - to read it from standard input")
    append.add_argument("--expected", metavar="VERSION", type=int, help="append only if the stream is at this version")
    follow = action("follow", "print the new events of all streams as JSON lines, until Ctrl-C")
    follow.add_argument(
        "--after", metavar="POSITION", type=int, help="start after this position; 0 starts at the oldest event"
    )
    follow.add_argument("--category", help="follow only this category; 'order' matches streams like order-17")


def run(arguments: argparse.Namespace) -> int:
    actions = {"list": _list, "read": _read, "append": _append, "follow": _follow}
    with Client(arguments) as client:
        actions[arguments.action](arguments, client)
    return 0


def _list(arguments: argparse.Namespace, client: Client) -> None:
    print_rows(arguments, _stream_rows(client, arguments.prefix or ""), empty="no streams")


def _stream_rows(client: Client, prefix: str) -> Iterator[dict[str, Any]]:
    """Yield a row for each stream whose name starts with `prefix`."""
    for fields in client.rows_of_all_shards(Streams.listing):
        row = StreamRow.from_fields(fields)
        name = row.name.decode("utf-8", "backslashreplace")
        if name.startswith(prefix):
            # The row has the position within one shard. Convert it to the cluster-wide form that events have.
            shard = shard_of(tag_of(name, EVENTS_TAG), len(client.shards))
            position = with_part(0, shard, row.position)
            yield {"stream": name, "version": row.version, "position": position}


def _read(arguments: argparse.Namespace, client: Client) -> None:
    events = Cluster._of(client.node).stream(arguments.stream).read(after=arguments.after, backward=arguments.backward)
    print_rows(arguments, map(_fields, events), empty="no events")


def _append(arguments: argparse.Namespace, client: Client) -> None:
    advice = """Write the data like '{"amount": 7}'"""
    data = parse_json(read_argument(arguments.data), advice)
    if not isinstance(data, dict):
        raise UsageError(f"the data of an event must be a JSON object. {advice}")
    expected = ANY if arguments.expected is None else arguments.expected
    stream = Cluster._of(client.node).stream(arguments.stream)
    appended = stream.append((arguments.type, data), expected=expected)
    show(appended.version)


def _follow(arguments: argparse.Namespace, client: Client) -> None:
    for event in Cluster._of(client.node).subscribe(after=arguments.after, category=arguments.category):
        show(to_json({"stream": event.stream, **_fields(event)}), flush=True)


def _fields(event: Event) -> dict[str, Any]:
    return {
        "version": event.version,
        "position": event.position,
        "time": event.time.isoformat(timespec="milliseconds"),
        "type": event.type,
        "data": event.data,
        "metadata": event.metadata,
    }
