"""`python -m coordlib.cli`, for environments without the `coordlib` script on the path."""

import sys

from coordlib.cli.app import run_as_process

sys.exit(run_as_process())
