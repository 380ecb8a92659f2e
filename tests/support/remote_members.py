"""
Real members for a test that controls each step itself: start, ask, kill and restart them. All calls block.

Random faults are the job of `tests.faults.rig`. As a program, this is the smallest application of a member.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Self, TypeVar

import coordlib
from coordlib.errors import CoordError
from coordlib.testing.ports import free_endpoints
from coordlib.wire.keys import generate_secret
from examples.demo.hosts import kill_member
from tests.faults.rig.network import Link, Seen, links_between
from tests.faults.rig.proxy import ProxyNetwork
from tests.support.programs import ROOT

__all__ = ["Application", "Links", "RemoteMembers", "Requests"]

T = TypeVar("T")


class Application:
    """
    A process that reads requests and writes replies, and the pipe to it.

    Args:
        program: The module to run with `python -m`.
        directory: That of the member which it starts.
    """

    def __init__(self, name: str, given: dict[str, Any], log_path: str, *, program: str, directory: Path) -> None:
        self.name = name
        self._directory: Path | None = directory
        self.log_path = log_path
        with open(log_path, "ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", program],
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._send(given)

    @property
    def pid(self) -> int:
        return self._process.pid

    def _send(self, request: dict[str, Any]) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()

    def begin(self, do: str, **arguments: Any) -> None:
        """Send a request. `reply()` waits for the reply."""
        self._send({"do": do, **arguments})

    def reply(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            with open(self.log_path, encoding="utf-8", errors="replace") as log:
                raise RuntimeError(f"{self.name} has ended: {log.read()[-2000:]}")
        reply: dict[str, Any] = json.loads(line)
        if set(reply) == {"error"}:
            raise RuntimeError(f"{self.name}: {reply['error']}")
        return reply

    def do(self, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a request, and return the reply."""
        self.begin(do, **arguments)
        return self.reply()

    def kill(self) -> int:
        """Kill the process and its member with SIGKILL, wait for their end, and return the exit code."""
        self._process.kill()
        return self._finish()

    def end(self) -> int:
        """Close its input, so that it closes its handle and ends. Kill it after a timeout. Return the exit code."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.close()
            self._process.wait(10)
        except (OSError, subprocess.TimeoutExpired):
            self._process.kill()
        return self._finish()

    def _finish(self) -> int:
        code = self._process.wait()
        if self._directory is not None:
            kill_member(self._directory)
            self._directory = None  # it may get another application
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                try:
                    pipe.close()
                except BrokenPipeError:
                    # It died with unread input.
                    pass
        return code


class Links:
    """
    See `tests.faults.rig.proxy.ProxyNetwork`. All methods block.

    Args:
        servers: The Unix socket of each server, by name.
    """

    def __init__(self, members: Sequence[str], others: Sequence[str], servers: Mapping[str, str]) -> None:
        self._network = ProxyNetwork(members, others, servers)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="links", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        try:
            self._do(self._network.open())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._do(self._network.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _do(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def endpoints(self, seen_from: str) -> dict[str, str]:
        """Return the endpoint of every member for this process. Its own is the address where it listens."""
        return self._network.endpoints(seen_from)

    def socket(self, seen_from: str, server: str) -> str:
        """Return the Unix socket through which this process reaches a server."""
        return self._network.socket(seen_from, server)

    def cut(self, links: Iterable[Link]) -> None:
        """Stop all data in these directions until `heal`."""
        self._do(self._network.cut(links))

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Cut both directions between one process and others."""
        self.cut(links_between([name], others))

    def kept_bytes(self, source: str, target: str) -> int:
        """Return the number of bytes that the current cut has stopped."""
        return self._network.kept_bytes(source, target)

    def heal(self) -> Seen:
        """End all cuts. Connections that lost data are reset. Return the stopped data."""
        return self._do(self._network.heal())


class RemoteMembers:
    """
    Members on loopback, each with an application and its own directory.

    The end of the `with` block ends every process and removes every file.

    Args:
        program: The program of the applications; see `Application`.
        links: The network between the processes. It knows the members as "n1", "n2" and so on.
    """

    def __init__(
        self,
        directory: str,
        *,
        members: int = 3,
        program: str = "tests.support.remote_members",
        links: Links | None = None,
        **settings: Any,
    ) -> None:
        self._directory = tempfile.mkdtemp(prefix="coordlib-bench-", dir=directory)
        self._settings = settings
        self.secret = generate_secret(os.urandom)
        self._program = program
        self._links = links
        names = [f"n{number + 1}" for number in range(members)]
        if links is None:
            self.endpoints = free_endpoints(names)
        else:
            self.endpoints = {name: links.endpoints(name)[name] for name in names}  # their own addresses
        self.members: dict[str, Application] = {}

    def __enter__(self) -> Self:
        try:
            for name in self.endpoints:
                self.restart(name, wait=False)
            for member in self.members.values():
                member.reply()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _member(self, name: str) -> Application:
        directory = Path(self._directory, name)
        arguments = {
            "node": name,
            "members": self.endpoints if self._links is None else self._links.endpoints(name),
            "secret": self.secret,
            "data_dir": str(directory),
            **self._settings,
        }
        given = {"positional": ["bench"], "arguments": arguments}
        return Application(name, given, f"{directory}.log", program=self._program, directory=directory)

    def restart(self, name: str, *, wait: bool = True) -> None:
        """Restart a member with its own disk. With `wait=False`, call its `reply()` later."""
        self.members[name] = self._member(name)
        self.members[name].begin("start")
        if wait:
            self.members[name].reply()

    def leader(self, timeout_seconds: float = 10.0) -> Application:
        """Return the leader, when all running members agree on it."""
        deadline = monotonic() + timeout_seconds
        while True:
            stats = [member.do("stats") for member in self.members.values()]
            named = {own.get("leader", "") for own in stats}
            if len(named) == 1 and (name := named.pop()) in self.members:
                return self.members[name]
            if monotonic() > deadline:
                raise RuntimeError("the members do not agree on a leader")
            sleep(0.02)

    def logs(self) -> dict[str, str]:
        """Return the standard error of every process."""
        out = {}
        for path in sorted(Path(self._directory).glob("*.log")):
            out[path.stem] = path.read_text(encoding="utf-8", errors="replace")
        return out

    def close(self) -> None:
        for application in self.members.values():
            application.end()
        shutil.rmtree(self._directory, ignore_errors=True)


class Requests:
    """
    The other end of an `Application`. Each request is a JSON object on a line, and names a method.

    Args:
        given: The first line of the input.
    """

    def __init__(self, given: dict[str, Any]) -> None:
        self._cluster = coordlib.Cluster(*given["positional"], **given["arguments"])

    def start(self, _: dict[str, Any]) -> dict[str, Any]:
        self._cluster.start()
        return {}

    def stats(self, _: dict[str, Any]) -> dict[str, Any]:
        return self._cluster.stats()

    def serve(self) -> None:
        """Execute requests until the input ends. So the process never outlives its parent."""
        try:
            for request in map(json.loads, sys.stdin):
                try:
                    reply = getattr(self, request["do"])(request)
                except CoordError as error:
                    reply = {"error": f"{type(error).__name__}: {error}"}
                print(json.dumps(reply), flush=True)
        finally:
            self._cluster.close(timeout=1)


if __name__ == "__main__":
    Requests(json.loads(sys.stdin.readline())).serve()
