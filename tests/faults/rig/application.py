"""
The program that the rig runs on each host. It either starts a member or connects as a client.

The program reads JSON lines from standard input: first its settings, then requests of the form {"id", "do", ...}. It
writes each reply as a line to standard output. It exits when its input is closed, and is killed if its parent dies. If
the cluster object raises a `FatalError`, which no fault should cause, the program logs it and exits with code 3.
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
from coordlib.monitoring.observer import MonitoringClient
from tests.faults.rig.workloads import aggregates, ids
from tests.faults.rig.workloads.base import Work
from tests.faults.rig.workloads.registers import MAPS, OWN, VISITS

EXIT_FATAL: Final = 3
GAP_CHECK_SECONDS: Final = 0.01
_PR_SET_PDEATHSIG: Final = 1

log = logging.getLogger("nemesis.application")


class _GapMeter:
    """Measures pauses of this process, using a thread that wakes every 10 ms and records the longest gap."""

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
        """
        Return the longest pause since the previous call, in seconds.

        This waits for the measuring thread to run once more, in case the process has only just resumed.
        """
        self._has_run.clear()
        self._has_run.wait()
        gap, self._gap_seconds = self._gap_seconds, 0.0
        return gap


class _Application:
    """Answers the rig's requests. The "do" field of a request names a method of this class."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        make = coordlib.connect if settings["kind"] == "client" else coordlib.Cluster
        self._cluster = make(*settings["positional"], **settings["arguments"])
        self._gaps = _GapMeter()
        self._work: Work | None = None
        self._holder: tuple[coordlib.Cluster, coordlib.Grant] | None = None

    def start(self, _: dict[str, Any]) -> dict[str, Any]:
        self._cluster.start()
        return {}

    def load(self, _: dict[str, Any]) -> dict[str, Any]:
        """Start the workload."""
        kind: type[Work] = import_module(f"tests.faults.rig.workloads.{self._settings['workload']}").Work
        self._work = kind(self._cluster, self._settings, _exit_on_fatal_error)
        self._work.start()
        return {}

    def unload(self, _: dict[str, Any]) -> dict[str, Any]:
        """Stop the workload. Return the error counts and the names of any threads that failed to stop."""
        work = self._work
        if work is None:
            return {"stuck": [], "errors": {}}
        return {"stuck": work.stop(), "errors": work.errors}

    def progress(self, _: dict[str, Any]) -> dict[str, Any]:
        return {"done": 0 if self._work is None else self._work.done}

    def stats(self, _: dict[str, Any]) -> dict[str, Any]:
        return self._cluster.stats()

    def measure(self, _: dict[str, Any]) -> dict[str, Any]:
        """
        Return the current wall-clock time, and the length of this process's longest pause since the previous call.
        """
        return {"gap_seconds": self._gaps.take(), "wall_seconds": time()}

    def contents(self, request: dict[str, Any]) -> dict[str, Any]:
        """Dump the workload's maps to the JSON file `request["path"]`."""
        found = {}
        for name in MAPS:
            # A sequential read can be answered by the local member.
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
        """
        Return the version of each key in the `OWN` map, where every workload thread writes to a key of its own.

        A key's version is the number of writes that have been applied to it.
        """
        own = self._cluster.map(OWN)
        versions = {}
        for key in own:
            found = own.get_versioned(key)
            versions[key] = 0 if found is None else found.version
        return {"versions": versions}

    def visits(self, _: dict[str, Any]) -> dict[str, Any]:
        """Return the workload's eventually consistent counters, as this process sees them."""
        return {"visits": self._cluster.map(VISITS, consistency="eventual", resolve="counter").snapshot()}

    def operate(self, request: dict[str, Any]) -> dict[str, Any]:
        """Write a key, transfer leadership, and take a backup."""
        written = self._cluster.map("filler").put("before the backup", True)
        leader = ""
        # The other members may be unreachable, or still unfit to lead after a slow-disk fault.
        with suppress(coordlib.ConditionFailed):
            leader = self._cluster.admin.transfer_leadership()
        self._cluster.admin.backup(request["path"])
        return {"written": written, "leader": leader}

    def members(self, request: dict[str, Any]) -> dict[str, Any]:
        """
        Call the `admin.members` method that the request names.

        In the reply, "states" maps each member's name to its state. If the call failed, "states" is None.
        """
        members = self._cluster.admin.members
        with suppress(DefiniteError, IndeterminateError):
            getattr(members, request["method"])(**request["arguments"])
            return {"states": {member.name: member.state for member in members.list()}}
        return {"states": None}

    def write(self, request: dict[str, Any]) -> dict[str, Any]:
        """Write a value of the requested size, and report whether the write was acknowledged."""
        with suppress(DefiniteError, IndeterminateError):
            self._cluster.map("filler")["value"] = "x" * request["size_bytes"]
            return {"is_written": True}
        return {"is_written": False}

    def fill_history(self, request: dict[str, Any]) -> dict[str, Any]:
        """Add about 300 kB to the history of the named map, unless the write fails."""
        with suppress(DefiniteError, IndeterminateError):
            self._cluster.map(request["name"]).update(dict.fromkeys(range(300), "x" * 700))
        return {}

    def compare_states(self, _: dict[str, Any]) -> dict[str, Any]:
        """Return the members of each shard, grouped by equal states."""
        settings = [shard.observer_settings for shard in self._cluster._node.shards if shard.observer_settings]
        with MonitoringClient(*settings) as observer:
            return {"shards": [shard.compare_states().groups for shard in observer.shards]}

    def hold_lock(self, _: dict[str, Any]) -> dict[str, Any]:
        """Connect a second client, which has the default timeouts, and hold a lock until `take_locks` returns."""
        arguments = {name: self._settings["arguments"][name] for name in ("cluster", "secret")}
        cluster = coordlib.connect(*self._settings["positional"], **arguments)
        grant = cluster.lock("held throughout").acquire()
        assert grant
        self._holder = (cluster, grant)
        return {}

    def take_locks(self, request: dict[str, Any]) -> dict[str, Any]:
        """Keep taking a free lock with the client of `hold_lock`. The request fails if one is not granted in time."""
        assert self._holder is not None
        cluster, held = self._holder
        deadline = monotonic() + request["seconds"]
        grants = 0
        try:
            while monotonic() < deadline:
                with cluster.lock("taken repeatedly", timeout=request["seconds"]):
                    grants += 1
            return {"grants": grants, "is_lost": held.lost}
        finally:
            cluster.close()

    def _answer(self, request: dict[str, Any]) -> Any:
        """
        Call the method that a request names, and return its result.

        Requests that read maps for the end-of-run checks are retried on `NoQuorum`. There is no retry limit, because
        the rig has its own timeout for each request.
        """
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
                _exit_on_fatal_error(error)
            except CoordError as error:
                answer = {"error": f"{type(error).__name__}: {error}"}
            sys.stdout.write(json.dumps({"id": request["id"], **answer}) + "\n")
            sys.stdout.flush()

    def close(self) -> None:
        """Close the cluster without waiting for the workload's operations to finish, as a real application might."""
        if self._work is not None:
            self._work.begin_stop()
        self._cluster.close()
        if self._work is not None:
            self._work.stop()


def _exit_on_fatal_error(error: FatalError) -> None:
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
