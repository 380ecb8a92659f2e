"""The `coordlib` command. Start with `app`, the entry point. Each subcommand has its own module."""

from coordlib.cli.app import main, run_as_process

__all__ = ["main", "run_as_process"]
