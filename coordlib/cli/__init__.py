"""The `coordlib` command. Start with `app`, the entry point. Each subcommand has its own module."""

from coordlib.cli.app import main

__all__ = ["main"]
