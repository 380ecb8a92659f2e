"""Entry point for `python -m coordlib`, which is equivalent to the `coordlib` command."""

import sys

from coordlib.cli import run_as_process

if __name__ == "__main__":
    sys.exit(run_as_process())
