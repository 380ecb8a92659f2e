"""`python -m coordlib` is the `coordlib` command."""

import sys

from coordlib.cli import main

if __name__ == "__main__":
    sys.exit(main())
