"""Entry point for `python -m coordlib`, which is equivalent to the `coordlib` command."""

import sys

from coordlib.cli import main

if __name__ == "__main__":
    sys.exit(main())
