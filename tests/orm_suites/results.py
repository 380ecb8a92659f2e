"""The results of an ORM's tests. A child process runs the tests and reports these results to its parent."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from coordlib.txn.gtid import FORMAT_ID


@dataclass
class Result:
    """The result of a test that was not skipped."""

    error: str | None = None  # the traceback
    body_passed: bool = False  # the commit or the teardown may still have failed
    had_branch: bool = False
    committed_in_two_phases: bool = False

    def run_body(self, test: Callable[..., None], /, **arguments: object) -> None:
        test(**arguments)
        self.body_passed = True

    @contextmanager
    def watch_server(self) -> Iterator[None]:
        """
        Record whether the code in the `with` block really used coordlib, because a test could pass while bypassing it.

        When the block exits, `had_branch` and `committed_in_two_phases` are set from PostgreSQL's statement log.
        """
        with Path(os.environ["ORM_SUITES_SERVER_LOG"]).open("rb") as log:
            log.seek(0, os.SEEK_END)
            try:
                yield
            finally:
                statements = log.read()
                self.had_branch = b"SET LOCAL coordlib." in statements
                self.committed_in_two_phases = f"COMMIT PREPARED '{FORMAT_ID}_".encode() in statements


def save(results: dict[str, Result]) -> None:
    text = json.dumps({name: asdict(result) for name, result in results.items()}, indent=1)
    Path(os.environ["ORM_SUITES_RESULTS"]).write_text(text)


def load(path: Path) -> dict[str, Result]:
    return {name: Result(**fields) for name, fields in json.loads(path.read_text()).items()}
