"""`coordlib demo`: run three applications, kill some with kill -9, and prove that no guarantee was broken."""

from __future__ import annotations

import argparse

from coordlib.errors import UsageError

__all__ = ["run"]


def run(arguments: argparse.Namespace) -> int:
    from coordlib.cli.demo import story

    if not 0.5 <= arguments.seconds <= 3600:
        raise UsageError(f"--seconds must be 0.5 to 3600, not {arguments.seconds:g}")
    if not 1 <= arguments.shards <= (1 if arguments.log else 8):
        raise UsageError("--shards must be 1 to 8, and 1 with --log")
    return story.run(
        seconds=arguments.seconds,
        has_etcd=bool(arguments.log),
        is_plain=arguments.plain,
        sabotage=arguments.sabotage,
        database=arguments.db,
        shards=arguments.shards,
    )
