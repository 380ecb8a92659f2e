"""
Record the frozen logs that do not exist yet: `python -m tests.support.frozen_logs`.

To freeze a new command, write a function like `every_command` that uses it, and add it to `SCENARIOS` under a new name.
An existing file is never written again, because only the release that recorded it can vouch for its contents.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from tests.support.frozen_logs.every_command import every_command
from tests.support.frozen_logs.files import FIXTURES
from tests.support.frozen_logs.lifetimes import lifetimes
from tests.support.frozen_logs.recorder import Recorder
from tests.support.frozen_logs.tokens_and_pools import tokens_and_pools

SCENARIOS: dict[str, Callable[[Recorder], None]] = {
    "format-1-every-command.txt": every_command,  # recorded with 0.7.0
    "format-1-tokens-and-pools.txt": tokens_and_pools,
    "format-1-lifetimes.txt": lifetimes,
}


def main() -> None:
    for name, scenario in SCENARIOS.items():
        path = FIXTURES / name
        if path.exists():
            sys.stdout.write(f"kept {name}\n")
            continue
        recorder = Recorder()
        scenario(recorder)
        recorder.snapshot()
        path.write_text("".join(f"{line}\n" for line in recorder.lines))
        sys.stdout.write(f"recorded {name}\n")


if __name__ == "__main__":
    main()
