"""
Debian hosts that boot a real systemd under systemd-nspawn, each with its own namespaces, cgroup and disk.

A disk has three layers: a Debian tree that is kept between runs, the application with this checkout's coordlib, and
whatever the host writes. The units and the settings come from docs/operate/deployment.md.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import sys
import sysconfig
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from tests.faults.rig.netns import NamespaceNetwork
from tests.faults.rig.workspace import PREFIX, CommandError, Workspace
from tests.support.clusters import SECRET
from tests.support.programs import ROOT, host_of, until

RELEASE = "bookworm"
PYTHON = "/opt/python"  # on the hosts; it comes from conda-forge, because Debian's is too old
TREE = ROOT / "build/systemd" / RELEASE
PACKAGES = "systemd,systemd-sysv,dbus"
UNITS = "/etc/systemd/system"
BIN = "/srv/shop/.venv/bin"
WAIT_SECONDS = 150  # longer than the 90 seconds after which systemd kills a unit, so that the journal shows it
INSTALL_SECONDS = 1800


def run(*words: str | Path, seconds: float = WAIT_SECONDS) -> str:
    """Run a command and return its output. Raise `CommandError` if it fails."""
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=seconds, check=False)
    if done.returncode != 0:
        raise CommandError(f"{' '.join(map(str, words))} failed ({done.returncode}):\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def documented(name: str) -> str:
    """Return the file that the deployment guide prints in a block whose first line is `# name`."""
    guide = (ROOT / "docs/operate/deployment.md").read_text(encoding="utf-8")
    block = re.search(rf"^# {re.escape(name)}\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    assert block, f"the deployment guide has no block that begins with '# {name}'"
    return block[1]


def bootstrap_debian() -> None:
    """Create `TREE` from the Debian mirror that apt uses, or else from debootstrap's default."""
    partial = TREE.with_suffix(".partial")  # so that an interrupted download is repeated
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir(parents=True)
    mirrors = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    mirror = [address for address in mirrors if address.startswith("http")][:1]
    run("debootstrap", "--variant=minbase", f"--include={PACKAGES}", RELEASE, partial, *mirror, seconds=INSTALL_SECONDS)
    partial.rename(TREE)


def install_application(directory: Path) -> Path:
    """Return a root directory that adds Python, the application, gunicorn and this checkout's coordlib to `TREE`."""
    image = _mount_overlay(TREE, directory)
    wheels = image / "wheels"
    pip = (sys.executable, "-m", "pip")
    run(*pip, "wheel", "--no-deps", "--wheel-dir", wheels, ROOT, seconds=INSTALL_SECONDS)
    options = ("--only-binary=:all:", f"--constraint={ROOT}/constraints.txt")
    run(*pip, "download", *options, "--dest", wheels, *wheels.iterdir(), "gunicorn", seconds=INSTALL_SECONDS)
    conda = ("micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel=conda-forge")
    python = f"python={sysconfig.get_python_version()}"
    run(*conda, f"--prefix={image}{PYTHON}", f"--relocate-prefix={PYTHON}", python, seconds=INSTALL_SECONDS)
    shutil.copytree(Path(__file__).with_name("shop"), image / "srv/shop/shop")
    inside = ("chroot", image, "env", "--ignore-environment", "PATH=/usr/bin:/usr/sbin")
    run(*inside, "useradd", "--system", "--create-home", "shop")
    run(*inside, f"{PYTHON}/bin/python", "-m", "venv", "/srv/shop/.venv")
    run(*inside, f"{BIN}/pip", "install", "--no-index", "--find-links", "/wheels", "coordlib", "gunicorn")
    return image


def _mount_overlay(lower: Path, directory: Path) -> Path:
    for name in ("upper", "work", "root"):
        (directory / name).mkdir(parents=True)
    options = f"lowerdir={lower},upperdir={directory}/upper,workdir={directory}/work"
    run("mount", "--types", "overlay", "--options", options, "overlay", directory / "root")
    return directory / "root"


def _own_cgroups() -> list[Path]:
    """Return this process's cgroup in each hierarchy that systemd uses to track the processes of a unit."""
    top = Path("/sys/fs/cgroup")
    is_unified = (top / "cgroup.controllers").exists()
    mounts = {"": top} if is_unified else {"": top / "unified", "name=systemd": top / "systemd"}
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return [mounts[kind] / path[1:] for _, kind, path in lines if kind in mounts and mounts[kind].exists()]


def _remove_cgroups(tag: str) -> None:
    """Remove the cgroups of the run `tag`, and those of any run that was killed."""
    for own in _own_cgroups():
        for cgroup in own.glob(f"{PREFIX}-*"):
            pid = int(cgroup.name.split("-")[-2])
            if cgroup.name == tag or not psutil.pid_exists(pid):
                run("find", cgroup, "-type", "d", "-delete")


class Host:
    """A host on which the guide's `shop.service` and `coordlib.env` are installed. No unit is enabled at first."""

    def __init__(self, name: str, address: str, image: Path, workspace: Workspace) -> None:
        self.name = name
        self.root = _mount_overlay(image, workspace.directory / name)
        self._address = address
        self._namespace = f"{workspace.tag}-{name}"
        self._cgroups = [own / workspace.tag / name for own in _own_cgroups()]
        self._console = workspace.directory / name / "console"
        self._nspawn: subprocess.Popen[bytes] | None = None
        self.write("/etc/hostname", name)
        self.write("/etc/machine-id", uuid.uuid4().hex)
        self.write("/etc/shop/coordlib.env", documented("coordlib.env").replace("coord1-...", SECRET))
        self.write(f"{UNITS}/shop.service", documented(f"{UNITS}/shop.service"))
        self.add_address()

    def add_address(self) -> None:
        run("ip", "-n", self._namespace, "address", "add", f"{self._address}/24", "dev", "eth0")

    def remove_address(self) -> None:
        run("ip", "-n", self._namespace, "address", "delete", f"{self._address}/24", "dev", "eth0")

    def boot(self) -> None:
        script = ""
        for cgroup in self._cgroups:
            cgroup.mkdir(parents=True, exist_ok=True)
            script += f"echo $$ > '{cgroup}/cgroup.procs' && "
        # A host would outlive systemd-nspawn, but not a PID namespace that disappears when this process is killed.
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--mount-proc", "--kill-child"]
        command += ["sh", "-c", script + 'exec "$@"', "sh"]
        command += ["systemd-nspawn", "--boot", f"--directory={self.root}", f"--machine={self.name}"]
        command += ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--console=passive"]
        command += [f"--network-namespace-path=/run/netns/{self._namespace}"]
        with self._console.open("wb") as console:
            self._nspawn = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=console, stderr=console, start_new_session=True
            )
        until(self._has_booted, WAIT_SECONDS)

    def _has_booted(self) -> bool:
        assert self._nspawn is not None
        assert self._nspawn.poll() is None, f"{self.name} did not boot: {self._console.read_text()}"
        try:
            return self._init() is not None and self.show("multi-user.target", "ActiveState") == "active"
        except CommandError, psutil.NoSuchProcess:
            return False

    def _init(self) -> psutil.Process | None:
        if self._nspawn is None or self._nspawn.poll() is not None:
            return None
        children = psutil.Process(self._nspawn.pid).children(recursive=True)
        return next((child for child in children if child.name() == "systemd"), None)

    def reboot(self) -> None:
        assert self._nspawn is not None
        with suppress(CommandError):  # the shutdown may kill systemctl itself
            self.run("systemctl", "reboot")
        self._nspawn.wait(WAIT_SECONDS)  # with --keep-unit, systemd-nspawn leaves the next boot to its caller
        self.boot()

    def kill(self) -> None:
        """Kill the host's PID 1, which makes the kernel kill all its other processes, and wait until they are gone."""
        if self._nspawn is not None:
            (self._init() or self._nspawn).kill()
            self._nspawn.wait(WAIT_SECONDS)

    def run(self, *words: str) -> str:
        init = self._init()
        assert init is not None, f"{self.name} is not running"
        path = f"PATH=/usr/bin:{PYTHON}/bin"
        return run("nsenter", f"--target={init.pid}", "--all", "--root", "--wd", "env", "-i", path, *words)

    def write(self, path: str, text: str) -> None:
        file = self.root / path.removeprefix("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def install(self, name: str, text: str) -> None:
        """Install a unit or a drop-in file."""
        self.write(f"{UNITS}/{name}", text)
        self.run("systemctl", "daemon-reload")

    def show(self, unit: str, property_name: str) -> str:
        return self.run("systemctl", "show", "--value", "--property", property_name, unit)

    def journal(self, *units: str) -> str:
        """Return what the units have printed, and what systemd has logged about them, in all boots."""
        self.run("journalctl", "--sync")
        return self.run("journalctl", "--output=short-precise", *(f"--unit={unit}" for unit in units))

    def member_pid(self) -> int:
        return host_of(self.root / "var/lib/shop/coordlib")

    def member_unit(self) -> str | None:
        """Return the service in whose cgroup the member runs, or None if the member is not running."""
        try:
            cgroups = self.run("cat", f"/proc/{self.member_pid()}/cgroup")
        except CommandError, FileNotFoundError, IndexError:  # the lock file is missing, empty or out of date
            return None
        return str(re.findall(r"/(\w+)\.service$", cgroups, re.MULTILINE)[0])


@contextmanager
def three_hosts(image: Path, parent: Path) -> Iterator[list[Host]]:
    """Boot new hosts with the names and addresses in the guide's `coordlib.env`, and remove them afterwards."""
    addresses = dict(re.findall(r"(\w+)=tcp://([\d.]+)", documented("coordlib.env")))
    with Workspace(parent) as workspace, ExitStack() as stack:
        stack.callback(_remove_cgroups, workspace.tag)
        asyncio.run(NamespaceNetwork(workspace.tag, list(addresses), []).open())
        hosts = [Host(name, address, image, workspace) for name, address in addresses.items()]
        for host in hosts:
            stack.callback(host.kill)
            host.boot()
        yield hosts
