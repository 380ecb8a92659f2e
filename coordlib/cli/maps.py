"""`coordlib maps`: list, read and change replicated maps."""

from __future__ import annotations

import argparse
from typing import Any

from coordlib.api.base import ABSENT
from coordlib.api.maps.map import Map
from coordlib.cli.client import Client
from coordlib.cli.options import add_actions, add_list_options
from coordlib.cli.output import show, show_error
from coordlib.cli.values import named_rows, parse_json, print_rows, read_argument, to_json
from coordlib.errors import UsageError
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
        sub.add_argument("--key-type", choices=("str", "int", "hex"), default="str", help="default: str")
    put.add_argument("value", metavar="VALUE", help="JSON, or - to read it from standard input")
    put.add_argument("--text", action="store_true", help="treat the value as plain text, not JSON")
    put.add_argument("--ttl", metavar="SECONDS", type=float, help="delete the key after this time")


def run(arguments: argparse.Namespace) -> int:
    """Run `coordlib maps` and return its exit code, which is 1 if the key for `get` or `delete` does not exist."""
    with Client(arguments) as client:
        if arguments.map is None:
            rows = named_rows(client, Maps.listing, ("map", "keys", "bytes", "revision"), arguments.prefix)
            print_rows(arguments, rows, "no maps")
            return 0
        items: Map[Any, Any] = client.cluster.map(arguments.map)
        if arguments.action == "list":
            found = items.items(prefix=arguments.prefix, limit=arguments.count + 1)
            print_rows(arguments, ({"key": key, "value": value} for key, value in found), "no keys")
            return 0
        key = _key(arguments.key, arguments.key_type)
        if arguments.action == "put":
            text = read_argument(arguments.value)
            value = text if arguments.text else parse_json(text, "For plain text, add --text")
            items.put(key, value, ttl=arguments.ttl)
            return 0
        if arguments.action == "delete" and items.delete(key):
            return 0
        if arguments.action == "get" and (value := items.get(key, ABSENT)) is not ABSENT:
            show(to_json(value))
            return 0
    show_error(f"coordlib maps: {arguments.map!r} has no key {key!r}")
    return 1


def _key(text: str, kind: str) -> str | int | bytes:
    try:
        return int(text) if kind == "int" else bytes.fromhex(text) if kind == "hex" else text
    except ValueError:
        raise UsageError(f"the key {text!r} does not fit --key-type {kind}") from None
