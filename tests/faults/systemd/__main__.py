"""
Boot a real systemd on three hosts, and run the units that docs/operate/deployment.md prints.

This requires root on Debian. The first run downloads a Debian tree into build/systemd, and every run installs the
current code of this checkout on top of it. Run it with `make systemd`, or:

    python -m tests.faults.systemd [SCENARIO ...]

The exit code is 0 on success, 1 if a scenario failed, 2 for invalid arguments, and 3 if this machine cannot run it.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from tests.faults.rig.workspace import Workspace, use_own_mounts
from tests.faults.systemd.hosts import TREE, Host, bootstrap_debian, install_application, run, three_hosts
from tests.faults.systemd.scenarios import SCENARIOS, SERVICES, assert_serving

EXIT_IMPOSSIBLE = 3
PACKAGE_OF_PROGRAM = {"debootstrap": "debootstrap", "systemd-nspawn": "systemd-container", "ip": "iproute2"}


def _enter_own_mounts() -> str | None:
    """Enter a new mount namespace if this machine can run the hosts, and otherwise return the reason why it cannot."""
    if os.geteuid() != 0 or sys.platform != "linux":
        return "it needs root on Linux"
    missing = [package for program, package in PACKAGE_OF_PROGRAM.items() if shutil.which(program) is None]
    if missing:
        return f"programs are missing. Install them with: apt-get install {' '.join(missing)}"
    if shutil.which("micromamba") is None:
        return "it needs micromamba, to install Python on the hosts"
    before = os.readlink("/proc/self/ns/mnt")
    use_own_mounts()
    if os.readlink("/proc/self/ns/mnt") == before:
        return "it is not permitted to create namespaces. In a container, it needs --privileged"
    return None


def _passes(scenario: Callable[[Host, Host, Host], None], image: Path, directory: Path) -> bool:
    """Run a scenario on new hosts. If it fails, print the error and save the journals."""
    print(scenario.__name__, flush=True)
    with three_hosts(image, directory) as hosts:
        try:
            for host in hosts:
                host.run("systemctl", "enable", "--now", "shop")
            assert_serving(*hosts)
            scenario(*hosts)
        except Exception:
            traceback.print_exc()
            log = TREE.with_name(f"{scenario.__name__}.log")
            log.write_text("".join(f"{host.journal(*SERVICES)}\n\n" for host in hosts))
            print(f"  FAILED. The journals are in {log}", flush=True)
            return False
    return True


def main() -> int:
    """Run the scenarios, print the results, and return the exit code."""
    scenarios = {scenario.__name__: scenario for scenario in SCENARIOS}
    parser = argparse.ArgumentParser(prog="python -m tests.faults.systemd", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=f"default: {' '.join(scenarios)}")
    names = parser.parse_args().names or list(scenarios)
    if unknown := set(names) - set(scenarios):
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    if why := _enter_own_mounts():
        print(f"systemd: cannot run on this machine: {why}", file=sys.stderr)
        return EXIT_IMPOSSIBLE
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    os.umask(0o022)  # the hosts' user `shop` must be able to read what is installed
    started = time.monotonic()
    if not TREE.exists():
        print(f"Downloading Debian into {TREE}, which takes a few minutes", flush=True)
        bootstrap_debian()
    with Workspace(Path("/var/tmp")) as workspace:
        image = install_application(workspace.directory / "image")
        # This keeps systemd-nspawn's files and the network namespaces out of the machine's own /run.
        run("mount", "--no-mtab", "--types", "tmpfs", "tmpfs", "/run")
        print(run("chroot", image, "systemctl", "--version").splitlines()[0], flush=True)
        failed = [name for name in names if not _passes(scenarios[name], image, workspace.directory)]
    print(f"{len(names) - len(failed)} of {len(names)} scenarios passed in {time.monotonic() - started:.0f} s")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
