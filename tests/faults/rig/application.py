"""The program of each process in a run: an application that starts a member, or a client.

It reads JSON lines from standard input: first its settings, then requests {"id", "do", ...}. It writes one line to
standard output for each reply. It ends at the end of its input, and is killed when its parent dies. If the handle has
stopped for good, the process ends with exit code 3, and logs the error. No fault may cause that.
"""

from __future__ import annotations

import ctypes
import json
import logging
import os
import signal
import sys
import threading
from contextlib import suppress
from importlib import import_module
from time import monotonic, sleep, time
from typing import Any, Final

import coordlib
from coordlib.errors import CoordError, DefiniteError, FatalError, IndeterminateError
from tests.faults.rig.workloads import aggregates, ids
from tests.faults.rig.workloads.base import Work
from tests.faults.rig.workloads.registers import MAPS, OWN, VISITS

EXIT_FATAL: Final = 3
GAP_CHECK_SECONDS: Final = 0.01
_PR_SET_PDEATHSIG: Final = 1

log = logging.getLogger("nemesis.application")


class _GapMeter:
    """Measures how long this process did not run. A thread wakes up every 10 ms and notes the longest gap."""

    def __init__(self) -> None:
        self._gap_seconds = 0.0
        self._has_run = threading.Event()
        threading.Thread(target=self._run, name="gaps", daemon=True).start()

    def _run(self) -> None:
        last = monotonic()
        while True:
            sleep(GAP_CHECK_SECONDS)
            now = monotonic()
            self._gap_seconds = max(self._gap_seconds, now - last)
            last = now
            self._has_run.set()

    def take(self) -> float:
        """Return the longest gap since the last call, including one that has just ended."""
        self._has_run.clear()
        self._has_run.wait()
        gap, self._gap_seconds = self._gap_seconds, 0.0
        return gap


class _Application:
    def __init__(self, given: dict[str, Any]) -> None:
        self._given = given
        make = coordlib.connect if given["kind"] == "client" else coordlib.Cluster
        self._cluster = make(*given["positional"], **given["arguments"])
        self._gaps = _GapMeter()
        self._work: Work | None = None

    def start(self, _: dict[str, Any]) -> dict[str, Any]:
        self._cluster.start()
        return {}

    def load(self, _: dict[str, Any]) -> dict[str, Any]:
        """Start the work."""
        kind: type[Work] = import_module(f"tests.faults.rig.workloads.{self._given['workload']}").Work
        self._work = kind(self._cluster, self._given, _end_fatally)
        self._work.start()
        return {}

    def unload(self, _: dict[str, Any]) -> dict[str, Any]:
        """End the work."""
        work = self._work
        if work is None:
            return {"stuck": [], "errors": {}}
        return {"stuck": work.stop(), "errors": work.errors}

    def progress(self, _: dict[str, Any]) -> dict[str, Any]:
        return {"done": 0 if self._work is None else self._work.done}

    def stats(self, _: dict[str, Any]) -> dict[str, Any]:
        return self._cluster.stats()

    def measure(self, _: dict[str, Any]) -> dict[str, Any]:
        """Return the longest time that this process did not run, and its wall clock."""
        return {"gap_seconds": self._gaps.take(), "wall_seconds": time()}

    def contents(self, request: dict[str, Any]) -> dict[str, Any]:
        """Write all maps to a file, as the member of this host has applied them."""
        found = {}
        for name in MAPS:
            found[name] = self._cluster.map(name, consistency="sequential").snapshot()
        with open(request["path"], "w", encoding="utf-8") as file:
            json.dump(found, file)
        return {}

    def items(self, request: dict[str, Any]) -> dict[str, Any]:
        """Return the items of a map."""
        return dict(self._cluster.map(request["name"]).items())

    def fork(self, _: dict[str, Any]) -> dict[str, Any]:
        assert isinstance(self._work, ids.Work)
        return {"exit": self._work.fork()}

    def counts(self, _: dict[str, Any]) -> dict[str, Any]:
        assert isinstance(self._work, aggregates.Work)
        return self._work.counts()

    def versions(self, _: dict[str, Any]) -> dict[str, Any]:
        """Return how often each key of `own` was written, by the cluster's count."""
        own = self._cluster.map(OWN)
        versions = {}
        for key in own:
            found = own.get_versioned(key)
            versions[key] = 0 if found is None else found.version
        return {"versions": versions}

    def visits(self, _: dict[str, Any]) -> dict[str, Any]:
        """Return the counts of `visits`, as this process knows them."""
        return {"visits": self._cluster.map(VISITS, consistency="eventual", resolve="counter").snapshot()}

    def operate(self, request: dict[str, Any]) -> dict[str, Any]:
        """Write, transfer the leadership, and take a backup."""
        written = self._cluster.map("filler").put("before the backup", True)
        leader = ""
        with suppress(coordlib.ConditionFailed):  # the others are cut off, or still unfit after slow disks
            leader = self._cluster.transfer_leadership()
        self._cluster.backup(request["path"])
        return {"written": written, "leader": leader}

    def members(self, request: dict[str, Any]) -> dict[str, Any]:
        """Call a method of `cluster.members`. Return the states of the members, or None if a fault came in between."""
        members = self._cluster.members
        with suppress(DefiniteError, IndeterminateError):
            getattr(members, request["method"])(**request["arguments"])
            return {"states": {member.name: member.state for member in members.list()}}
        return {"states": None}

    def write(self, request: dict[str, Any]) -> dict[str, Any]:
        """Write so many bytes. Return whether that was acknowledged."""
        with suppress(DefiniteError, IndeterminateError):
            self._cluster.map("filler")["value"] = "x" * request["size_bytes"]
            return {"is_written": True}
        return {"is_written": False}

    def _answer(self, request: dict[str, Any]) -> Any:
        """The final reads wait for the end of an election. The rig limits their time."""
        while request["do"] in ("contents", "items", "versions"):
            with suppress(coordlib.NoQuorum):
                return getattr(self, request["do"])(request)
        return getattr(self, request["do"])(request)

    def serve(self) -> None:
        for line in sys.stdin:
            request = json.loads(line)
            answer: dict[str, Any]
            try:
                answer = {"answer": self._answer(request)}
            except FatalError as error:
                _end_fatally(error)
            except CoordError as error:
                answer = {"error": f"{type(error).__name__}: {error}"}
            sys.stdout.write(json.dumps({"id": request["id"], **answer}) + "\n")
            sys.stdout.flush()

    def close(self) -> None:
        """Close the cluster while operations are running, as an application may."""
        if self._work is not None:
            self._work.begin_stop()
        self._cluster.close()
        if self._work is not None:
            self._work.stop()


def _end_fatally(error: FatalError) -> None:
    cause = f" ({error.__cause__})" if error.__cause__ is not None else ""
    log.critical("FATAL %s: %s%s", type(error).__name__, error, cause)
    logging.shutdown()
    os._exit(EXIT_FATAL)


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def _main() -> int:
    _die_with_parent()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", stream=sys.stderr)
    line = sys.stdin.readline()
    if not line:
        return 0
    application = _Application(json.loads(line))
    try:
        application.serve()
    finally:
        application.close()
    return 0


if __name__ == "__main__":
    sys.exit(_main())
