"""`coordlib maps`: list, read and change replicated maps."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

from coordlib.api.base import ABSENT
from coordlib.api.maps.map import Map
from coordlib.cli.client import Client
from coordlib.cli.map_keys import KEY_TYPES, find_key, format_key, items_with_prefix, parse_key
from coordlib.cli.options import add_actions, add_list_options, duration
from coordlib.cli.output import show, show_error
from coordlib.cli.values import parse_json, print_rows, read_argument, to_json
from coordlib.machine.map_replies import MapRow
from coordlib.machine.maps import Maps

__all__ = ["add_arguments", "run"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    listing = action("list", "list the maps, or the items of one map")
    listing.add_argument("map", metavar="MAP", nargs="?")
    listing.add_argument("--prefix", help="only names or keys that begin with this text")
    add_list_options(listing)
    get = action("get", "print a value as JSON; exit code 1 if the key is missing")
    put = action("put", "store a value")
    delete = action("delete", "delete a key; exit code 1 if it is missing")
    for sub in (get, put, delete):
        sub.add_argument("map", metavar="MAP")
        sub.add_argument("key", metavar="KEY")
        sub.add_argument(
            "--key-type",
            type=str.lower,
            choices=KEY_TYPES.values(),
            help="default: that of the keys in the map, or else str. If several types fit, this option is required",
        )
    put.add_argument("value", metavar="VALUE", help="JSON, or - to read it from standard input")
    put.add_argument("--text", action="store_true", help="treat the value as plain text, not JSON")
    put.add_argument("--ttl", metavar="SECONDS", type=duration, help="delete the key after this time")


def run(arguments: argparse.Namespace) -> int:
    """Run `coordlib maps` and return its exit code, which is 1 if the key for `get` or `delete` does not exist."""
    with Client(arguments) as client:
        if arguments.map is None:  # only "list" may be given without a map
            print_rows(arguments, _map_rows(client, arguments.prefix or ""), empty="no maps")
            return 0
        map_: Map[Any, Any] = Map(client.node, arguments.map)
        if arguments.action == "list":
            limit = arguments.count + 1  # from the extra item, `print_rows` can tell that there are more
            items = items_with_prefix(map_, arguments.prefix, limit) if arguments.prefix else map_.items(limit=limit)
            rows = ({"key": key if arguments.json else format_key(key), "value": value} for key, value in items)
            print_rows(arguments, rows, empty="no keys")
            return 0
        if arguments.key_type is None:
            key = find_key(map_, arguments.key, may_create=arguments.action == "put")
        else:
            key = parse_key(arguments.key, arguments.key_type)
        if arguments.action == "put":
            text = read_argument(arguments.value)
            value = text if arguments.text else parse_json(text, "For plain text, add --text")
            map_.put(key, value, ttl=arguments.ttl)
            return 0
        if arguments.action == "delete":
            was_present = map_.delete(key)
        else:  # "get"
            value = map_.get(key, ABSENT)
            was_present = value is not ABSENT
            if was_present:
                show(to_json(value))
    if not was_present:
        show_error(f"coordlib maps: {arguments.map!r} has no key {key!r}")
        return 1
    return 0


def _map_rows(client: Client, prefix: str) -> Iterator[dict[str, Any]]:
    """Yield a row for each map whose name starts with `prefix`."""
    for fields in client.rows_of_all_shards(Maps.listing):
        row = MapRow.from_fields(fields)
        name = row.name.decode("utf-8", "backslashreplace")
        if name.startswith(prefix):
            yield {"map": name, "keys": row.key_count, "bytes": row.size_bytes, "revision": row.revision}
