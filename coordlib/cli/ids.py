"""
`coordlib ids`: inspect ids, generate new ones, and skip the original cluster's ids after restoring a backup.

An id is an integer that consists of a time, a worker number and a sequence number. Its *layout* says how many bits each
part has, and in which unit and from which epoch the time is counted. A *generator* is a name in the cluster with a
fixed layout. No cluster is needed to inspect an id without `--name`.

To mint ids, a process takes a *lease* on a worker number. The lease comes with a window. A cluster that was restored
from a backup does not know which windows the original cluster granted after the backup, and could grant them again.
`coordlib ids skip` prevents that by ending all leases and setting a *floor*, a time before which no new window may
begin.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.ids.windows import WINDOW_MS_MAX, layout_of
from coordlib.cli.client import PAGE, Client
from coordlib.cli.options import add_actions, add_restore_options, time_ms
from coordlib.cli.output import show
from coordlib.errors import KeyMissing, UsageError
from coordlib.ids import (
    DEFAULT,
    LAYOUTS,
    Layout,
    from_base32,
    from_base62,
    from_hex,
    inspect,
    to_base32,
    to_base62,
    to_hex,
)
from coordlib.machine.id_replies import GeneratorReport, GeneratorRow
from coordlib.machine.ids import IdWindows
from coordlib.node.loop import wall_ms

__all__ = ["FORMS", "add_arguments", "run"]

BLOCK: Final = 1000  # the maximum number of ids that are generated and printed at a time
ROUNDING_MS: Final = 60_000
"""A margin for the floor, because windows are rounded to their layout's time unit, which is at most 10 seconds."""


def _from_decimal(text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise UsageError(f"{text!r} is not a decimal number: give --form for another form")
    return int(text)


class _Form(NamedTuple):
    parse: Callable[[str], int]
    format: Callable[[int], str]


FORMS: Final = {
    "decimal": _Form(_from_decimal, str),
    "base32": _Form(from_base32, to_base32),
    "base62": _Form(from_base62, to_base62),
    "hex": _Form(from_hex, to_hex),
}
"""The functions that parse and format an id, for each value of `--form`."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    action = add_actions(parser)
    inspecting = action(
        "inspect", "show the time, worker and sequence of an id; with --name, also the node that generated it"
    )
    inspecting.add_argument("id", metavar="ID")
    mint = action("mint", "generate and print ids")
    mint.add_argument("-n", dest="count", metavar="N", type=int, default=1, help="number of ids; default: 1")
    for sub in (inspecting, mint):
        sub.add_argument("--name", help="name of an id generator in the cluster")
        sub.add_argument(
            "--layout",
            type=str.lower,
            choices=LAYOUTS,
            help="default: the generator's layout, or else the default layout",
        )
        sub.add_argument(
            "--form",
            type=str.lower,
            choices=("decimal", "base32", "base62", "hex"),
            default="decimal",
            help="format of the ids; default: decimal",
        )
    skip = action("skip", "after restoring a backup, skip all ids that the original cluster may have generated")
    add_restore_options(
        skip,
        "time of the original cluster's newest id, if that may be ahead of this cluster's clocks; in ms "
        "since 1970, or as printed by `coordlib ids inspect`",
    )


def run(arguments: argparse.Namespace) -> int:
    actions: dict[str, Callable[[argparse.Namespace], int]] = {"inspect": _inspect, "mint": _mint, "skip": _skip}
    return actions[arguments.action](arguments)


def _inspect(arguments: argparse.Namespace) -> int:
    number = FORMS[arguments.form].parse(arguments.id)
    if arguments.name is not None and arguments.layout is not None:
        raise UsageError("give --name to use the layout of the cluster, or --layout, but not both")
    if arguments.name is None:
        show(inspect(number, _preset(arguments) or DEFAULT))
        return 0
    with Client(arguments) as client:
        layout = _replicated_layout(client, arguments.name)
        if layout is None:
            raise KeyMissing(f"the cluster has no generator called {arguments.name!r}")
        show(Cluster._of(client.node).ids(arguments.name, layout=layout).inspect(number))
    return 0


def _mint(arguments: argparse.Namespace) -> int:
    if arguments.count < 0:
        raise UsageError("-n must be 0 or more")
    form = FORMS[arguments.form]
    name = "default" if arguments.name is None else arguments.name
    with Client(arguments) as client:
        layout = _preset(arguments) or _replicated_layout(client, name)
        ids = Cluster._of(client.node).ids(name, layout=layout)
        # `mint_many` limits its count, so ask for no more than the ids that fit into one time unit of the layout.
        size = min(BLOCK, ids.layout.sequences)
        for done in range(0, arguments.count, size):
            block = ids.mint_many(min(size, arguments.count - done))
            sys.stdout.write("".join([f"{form.format(number)}\n" for number in block]))
    return 0


def _skip(arguments: argparse.Namespace) -> int:
    """Make the restored cluster generate only ids that are later than any that its original can have generated."""
    if not arguments.original_is_stopped:
        raise UsageError(
            "this ends all leases of ids, and skips all windows that the original cluster can have granted. If the "
            "original still runs, both clusters will mint the same ids. Stop its members and applications, then repeat "
            "this with --original-is-stopped"
        )
    not_before_ms = 0 if arguments.not_before is None else time_ms(arguments.not_before)
    with Client(arguments) as client:
        clock = _read_cluster_clock(client)
        # The latest time that the original cluster's clock can have reached.
        latest_ms = max(wall_ms(), not_before_ms, clock.now_ms)
        # Its last window may have begun `lead_ms` after that time, and may have had the maximum length.
        wanted_floor_ms = latest_ms + clock.lead_ms + WINDOW_MS_MAX + ROUNDING_MS
        floor_ms, is_raised = client.command(IdWindows.skip.encode(wanted_floor_ms))
    floor = datetime.fromtimestamp(floor_ms / 1000, UTC).isoformat(timespec="seconds")
    if not is_raised:
        show(f"nothing to do: all windows before {floor} are already skipped")
        return 0
    show(
        f"skipped all windows before {floor}, and ended all leases. Applications may mint now; restart those that have "
        "minted since the restore"
    )
    return 0


class _ClusterClock(NamedTuple):
    """The cluster's wall clock, as its id generators see it."""

    now_ms: int  # since 1970, or 0 if the cluster has no generator
    lead_ms: int  # how far the times in new ids can be ahead of `now_ms`, for example because of an earlier floor


def _read_cluster_clock(client: Client) -> _ClusterClock:
    """Ask every generator for the current time, and return the latest answer."""
    now_ms = 0
    after = None
    while True:
        page, has_more, lead_ms = client.query(IdWindows.listing.encode(after, PAGE))
        generators = [GeneratorRow.from_fields(row) for row in page]
        for generator in generators:
            report = GeneratorReport.from_fields(client.query(IdWindows.info.encode(generator.name)))
            layout = generator.layout
            # A generator reports the time as the number of its layout's time units since the layout's epoch.
            now_ms = max(now_ms, layout.epoch_ms + report.now_unit * layout.unit_ms)
        if not has_more or not generators:
            return _ClusterClock(now_ms, lead_ms)
        after = generators[-1].name


def _replicated_layout(client: Client, name: str) -> Layout | None:
    """Return the layout of the id generator `name`, or None if the cluster has no such generator."""
    stored = GeneratorReport.from_fields(client.query(IdWindows.info.encode(name.encode()))).layout
    return None if stored is None else layout_of(stored)


def _preset(arguments: argparse.Namespace) -> Layout | None:
    """Return the predefined layout that `--layout` names, or None if that option was not given."""
    return None if arguments.layout is None else LAYOUTS[arguments.layout]
