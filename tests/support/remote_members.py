"""
Blocking helpers that let a test start, query, kill and restart real members in child processes.

For random faults, use `tests.faults.rig` instead. When run as a program, this module is a minimal application that
starts a member.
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
from tests.faults.rig.network import AffectedTraffic, Link, links_between
from tests.faults.rig.proxy import ProxyNetwork
from tests.support.programs import ROOT

__all__ = ["Application", "Links", "RemoteMembers", "Requests"]

T = TypeVar("T")


class Application:
    """
    A child process that starts a member and answers JSON requests over a pipe.

    Args:
        program: The module to run with `python -m`.
        directory: The member's data directory.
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
        """Send a request without waiting. Call `reply()` to get its reply."""
        self._send({"do": do, **arguments})

    def reply(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            with open(self.log_path, encoding="utf-8", errors="replace") as log:
                raise RuntimeError(f"{self.name} has exited: {log.read()[-2000:]}")
        reply: dict[str, Any] = json.loads(line)
        if set(reply) == {"error"}:
            raise RuntimeError(f"{self.name}: {reply['error']}")
        return reply

    def do(self, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a request, and return the reply."""
        self.begin(do, **arguments)
        return self.reply()

    def kill(self) -> int:
        """Kill the process and its member with SIGKILL, wait for both to exit, and return the exit code."""
        self._process.kill()
        return self._finish()

    def end(self) -> int:
        """Shut the process down by closing its input, or kill it after 10 seconds. Return the exit code."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.close()
            self._process.wait(10)
        except OSError, subprocess.TimeoutExpired:
            self._process.kill()
        return self._finish()

    def _finish(self) -> int:
        code = self._process.wait()
        if self._directory is not None:
            kill_member(self._directory)
            self._directory = None  # another application may reuse the directory
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                try:
                    pipe.close()
                except BrokenPipeError:
                    # The process exited without reading all of its input.
                    pass
        return code


class Links:
    """
    Proxies that let a test cut connections between processes. This is a blocking wrapper around `ProxyNetwork`.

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
        """
        Return the address at which the process `seen_from` reaches each member.

        If that process is itself a member, its own name maps to the address on which it listens.
        """
        return self._network.endpoints(seen_from)

    def socket(self, seen_from: str, server: str) -> str:
        """Return the Unix socket through which the process `seen_from` reaches `server`."""
        return self._network.socket(seen_from, server)

    def cut(self, links: Iterable[Link]) -> None:
        """Block all traffic on `links` until `heal` is called."""
        self._do(self._network.cut(links))

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Block traffic in both directions between the process `name` and each of `others`."""
        self.cut(links_between([name], others))

    def kept_bytes(self, source: str, target: str) -> int:
        """Return how many bytes the proxy has blocked since the link from `source` to `target` was cut."""
        return self._network.kept_bytes(source, target)

    def heal(self) -> AffectedTraffic:
        """Restore all links, reset the connections that lost data, and return the amount of data blocked."""
        return self._do(self._network.heal())


class RemoteMembers:
    """
    Members on the loopback interface, each with its own application process and data directory.

    Leaving the `with` block stops all processes and deletes their files.

    Args:
        program: The module that the applications run; see `Application`.
        links: The network between the processes. It must name the members "n1", "n2" and so on.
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
            self.endpoints = {name: links.endpoints(name)[name] for name in names}  # listening addresses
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
        """
        Start a member from its existing data directory.

        With `wait=False`, return before the member is ready. The caller must then call `Application.reply` to wait for
        it.
        """
        self.members[name] = self._member(name)
        self.members[name].begin("start")
        if wait:
            self.members[name].reply()

    def leader(self, timeout_seconds: float = 10.0) -> Application:
        """Wait until all running members agree on a leader, and return the leader's application."""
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
    Executes the test's requests in the child process. Each request is a line of JSON that names a method to call.

    Args:
        given: The arguments for `Cluster`, which the parent sends as the first line of input.
    """

    def __init__(self, given: dict[str, Any]) -> None:
        self._cluster = coordlib.Cluster(*given["positional"], **given["arguments"])

    def start(self, _: dict[str, Any]) -> dict[str, Any]:
        self._cluster.start()
        return {}

    def stats(self, _: dict[str, Any]) -> dict[str, Any]:
        return self._cluster.stats()

    def serve(self) -> None:
        """Execute requests until standard input is closed, so that the process never outlives its parent."""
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
