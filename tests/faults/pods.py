"""
Simulated Kubernetes pods. Each pod has its own network namespace and volume, and runs its program as PID 1.

A hosts file stands in for the cluster's DNS. The settings come from examples/kubernetes/embedded/statefulset.yaml,
unless a test passes its own to `Pods.run_container`.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import IO

import psutil

from tests.faults.rig.netns import NamespaceNetwork
from tests.faults.rig.workspace import Workspace
from tests.support.clusters import SECRET
from tests.support.programs import ROOT, until
from tests.support.status_site import TOKEN, Site

MEMBERS = ("shop-0", "shop-1", "shop-2")
GRACE_SECONDS = 30  # the default termination grace period in Kubernetes
SERVE = ("-m", "coordlib.cli", "serve", "--verbose", "--http", ":8000")

Stream = int | IO[bytes]


class Pods(ExitStack):
    """
    A simulated Kubernetes deployment with three member pods.

    Clients run in two additional network namespaces, named "client" and "outside". Programs in "outside" cannot resolve
    pod names.

    Args:
        names: The pods, if they are not those of the StatefulSet `shop`.
        service: The name of the headless Service, which is part of each pod's host name.
    """

    def __init__(self, workspace: Workspace, names: Sequence[str] = MEMBERS, service: str = "shop") -> None:
        super().__init__()
        self.directory = workspace.directory
        self._service = service
        self.network = NamespaceNetwork(workspace.tag, names, ["client", "outside"])
        asyncio.run(self.network.open())
        manifest = (ROOT / "examples/kubernetes/embedded/statefulset.yaml").read_text(encoding="utf-8")
        self.settings = dict(re.findall(r'\{name: COORDLIB_(\w+), value: "?([^"}]+)', manifest))
        self.settings |= {"SECRET_FILE": "secret", "HTTP_TOKEN": TOKEN}
        (self.directory / "secret").write_text(SECRET)
        self.running: dict[str, subprocess.Popen[str]] = {}
        self.update_names()
        self._kubelet = self.enter_context(
            ThreadPoolExecutor(initializer=_enter_namespace, initargs=(f"{workspace.tag}-client",))
        )

    def run(
        self, name: str, *arguments: str, stdin: Stream = subprocess.PIPE, stdout: Stream = subprocess.PIPE
    ) -> subprocess.Popen[str]:
        """Start Python in a new container of the pod `name`."""
        settings = {**self.settings, "NODE": name, "DATA_DIR": f"{name}/coordlib"}
        environment = {f"COORDLIB_{key}": value for key, value in settings.items()}
        return self.run_container(name, [sys.executable, *arguments], environment, stdin=stdin, stdout=stdout)

    def run_container(
        self,
        name: str,
        command: Sequence[str],
        variables: Mapping[str, str],
        *,
        stdin: Stream = subprocess.PIPE,
        stdout: Stream = subprocess.PIPE,
    ) -> subprocess.Popen[str]:
        """Start `command` in a new container of the pod `name`. This environment's programs come first in its PATH."""
        path = f"{sysconfig.get_path('scripts')}:{os.environ['PATH']}"
        environment = {**variables, "PATH": path, "PYTHONPATH": f"{ROOT}:{ROOT / 'transports'}"}
        script = 'exec "$@"' if name == "outside" else 'mount --bind hosts /etc/hosts && exec "$@"'
        container = ("unshare", "--mount", "--pid", "--kill-child", "sh", "-c", script, "sh")
        process = subprocess.Popen(
            [*self.network.prefix(name), *container, *command],
            cwd=self.directory,
            env=environment,
            stdin=stdin,
            stdout=stdout,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.kill)
        return process

    def start(self, *names: str, program: tuple[str, ...] = SERVE) -> None:
        """Start the named members. Once their liveness probes pass, add their addresses to the hosts file."""
        for name in names:
            self.running[name] = self.run(name, *program)
        self.await_probe("livez", *names)
        self.update_names()

    def update_names(self) -> None:
        lines = [f"{self.network.address(name)} {name}.{self._service}\n" for name in self.running]
        (self.directory / "hosts").write_text("".join(lines))

    def signal(self, name: str, number: int) -> None:
        (child,) = psutil.Process(self.running[name].pid).children()
        child.send_signal(number)

    def delete(self, *names: str, grace_seconds: float = GRACE_SECONDS) -> None:
        """Terminate pods, and assert that they exit cleanly in time. Their replacements get new addresses."""
        for name in names:
            self.signal(name, signal.SIGTERM)
        for name in names:
            assert self.running.pop(name).wait(grace_seconds) == 0
            asyncio.run(self.network.move(name))

    def crash(self, *names: str) -> None:
        """Kill pods as if their machines had failed. Their peers are not notified that the connections have closed."""
        for name in names:
            asyncio.run(self.network.move(name))
            self.signal(name, signal.SIGKILL)
            self.running.pop(name).wait(GRACE_SECONDS)

    def follow_recipe(self, title: str) -> None:
        """Run the shell commands from the section `title` of docs/operate/backups.md, simulating `kubectl`."""
        page = (ROOT / "docs/operate/backups.md").read_text(encoding="utf-8")
        script = page.split(f"### {title}\n")[1].split("```sh\n")[1].split("```")[0]
        for line in script.splitlines():
            match shlex.split(line):
                case ["kubectl", "exec", "-i", pod, "--", *command, "<", name]:
                    with open(self.directory / name, "rb") as file:
                        self._execute(pod, command, stdin=file)
                case ["kubectl", "exec", pod, "--", *command]:
                    self._execute(pod, command)
                case ["kubectl", "scale", "statefulset", "shop", "--replicas=0"]:
                    self.delete(*self.running)
                case ["kubectl", "scale", "statefulset", "shop", "--replicas=3"]:
                    self.start(*MEMBERS)
                case ["kubectl", "delete", "pvc", *claims]:
                    for claim in set(claims) - {"--wait=false"}:
                        shutil.rmtree(self.directory / claim.removeprefix("data-"))
                case ["kubectl", "delete", "pod", pod] if pod in MEMBERS:
                    self.delete(*self.running.keys() & {pod})
                    self.start(pod)
                case ["kubectl", "wait", "--for=condition=Ready", "pod/shop-0", _]:
                    self.await_probe("readyz", "shop-0")
                case ["kubectl", "wait" | "apply", *_] | ["kubectl", "delete", "pod", "restore"]:
                    pass  # containers are created on demand here
                case _:
                    raise AssertionError(f"unknown command: {line}")

    def _execute(self, pod: str, command: list[str], **streams: Stream) -> None:
        name = "shop-0" if pod == "restore" else pod  # the restore pod uses shop-0's settings and volume
        if command[0] == "coordlib":
            assert self.run(name, "-m", *command, **streams).wait(120) == 0, command
        else:
            subprocess.run([part.removeprefix("/data/") for part in command], cwd=self.directory / name, check=True)

    def get(self, name: str, path: str, port: int = 8000) -> tuple[int, str]:
        try:
            return self._kubelet.submit(Site(f"http://{self.network.address(name)}:{port}/").ask, path).result()
        except ConnectionError as error:
            return 0, str(error)

    def await_probe(self, path: str, *names: str, port: int = 8000) -> None:
        until(lambda: all(self.get(name, path, port)[0] == 200 for name in names), 60)

    def await_health(self, name: str) -> None:
        """Wait until a member is ready and its status page reports no problems."""
        self.await_probe("readyz", name)
        # A member may be reported as unfit to lead for 30 seconds.
        until(lambda: json.loads(self.get(name, "overview")[1])["health"] == "healthy", 90)

    def is_leader(self, name: str) -> bool:
        return "\ncoordlib_is_leader 1" in self.get(name, "metrics")[1]


def _enter_namespace(namespace: str) -> None:
    """Move this thread into a network namespace."""
    with open(f"/run/netns/{namespace}") as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
