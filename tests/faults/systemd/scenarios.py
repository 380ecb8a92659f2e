"""
The scenarios. Each one gets three new hosts, on which the guide's `shop.service` is running and has started the member.

They are judged by what the applications saw, and by what systemd wrote to the journal.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.faults.rig.workspace import CommandError
from tests.faults.systemd.hosts import BIN, UNITS, WAIT_SECONDS, Host, documented
from tests.support.programs import until

SERVICES = ("shop", "worker", "job", "coordlib")
FINISH = "/srv/shop/finish"  # the worker and the job wait for this file before they exit
WRITES_PER_SESSION = 25  # the worker needs longer than the default session_ttl for this number of writes
LATE_ADDRESS_SECONDS = 12  # by default, systemd gives up on a unit that starts five times in ten seconds
HARDENING = """\
[Service]
PrivateTmp=yes
ProtectSystem=strict
NoNewPrivileges=yes
MemoryDenyWriteExecute=yes
SystemCallFilter=@system-service
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6
"""


def documented_unit(a: Host, b: Host, c: Host) -> None:
    for host in (a, b, c):
        _restart(host, "shop")
        assert_serving(a, b, c)
    _assert_no_trouble(a, b, c)


def default_kill_mode(a: Host, b: Host, c: Host) -> None:
    with _worker_beside_shop(a, "control-group"):
        member = a.member_pid()
        _restart(a, "shop")
        _assert_no_trouble(a)
        assert "Deactivated successfully" in a.journal("shop")
        assert_serving(a, b, c)
        _outlast_session(a)
        assert a.member_pid() != member, "the member survived the restart of its unit"
    _await_member(a, "shop")
    _assert_no_trouble(a, b, c)


def draining_worker(a: Host, b: Host, c: Host) -> None:
    with _worker_beside_shop(a, "control-group"):
        a.run("systemctl", "stop", "--no-block", "worker")
        _await_line(a, "worker", "worker: draining")
        # In a restart, the new server could start the member, and hide that the draining worker is unable to.
        with _timed(f"stopping shop on {a.name}"):
            a.run("systemctl", "stop", "shop")
        _assert_no_trouble(a)
        _await_member(a, "worker")
        a.run("systemctl", "start", "shop")
        assert_serving(a, b, c)
    _await_member(a, "shop")
    _assert_no_trouble(a, b, c)


def mixed_kill_mode(a: Host, b: Host, c: Host) -> None:
    """systemd kills the member along with the unit that started it, so only the lock is checked."""
    with _worker_beside_shop(a, "mixed"):
        member = a.member_pid()
        _restart(a, "shop")
        _outlast_session(a)
        assert a.member_pid() != member, "the member survived the restart of its unit"


def timer(a: Host, b: Host, c: Host) -> None:
    """The job starts the member, and must be able to finish although the application has begun to use that member."""
    command = f"{BIN}/coordlib locks run job --skip -- sh -c 'echo working; until [ -e {FINISH} ]; do sleep 0.1; done'"
    _install_service(a, "job", command, "Type=oneshot\nRestart=no\nKillMode=control-group")
    a.install("job.timer", "[Timer]\nOnActiveSec=1\nAccuracySec=1\n")
    a.run("systemctl", "stop", "shop")
    a.run("systemctl", "start", "job.timer")
    _await_line(a, "job", ": working")
    a.run("systemctl", "start", "shop")
    assert_serving(a, b, c)
    _await_member(a, "job")
    with _timed("finishing the job"):
        a.write(FINISH, "")
        until(lambda: a.show("job", "ActiveState") in ("inactive", "failed"), WAIT_SECONDS)
    _assert_no_trouble(a, b, c)
    assert a.show("job", "Result") == "success"
    _await_member(a, "shop")


def serve_unit(a: Host, b: Host, c: Host) -> None:
    for host in (a, b, c):
        _switch_to_serve_unit(host)
    with _worker(c):
        for host in (a, b, c):
            host.run("systemctl", "stop", "shop")
        _outlast_session(c)
        for host in (a, b, c):
            host.run("systemctl", "start", "shop")
        assert_serving(a, b, c)
        _restart(c, "coordlib")
        _outlast_session(c)
    _assert_no_trouble(a, b, c)


def late_address(a: Host, b: Host, c: Host) -> None:
    a.run("systemctl", "stop", "shop")
    a.install("coordlib.service", documented(f"{UNITS}/coordlib.service"))
    a.remove_address()
    a.run("systemctl", "start", "--no-block", "coordlib")
    _await_line(a, "coordlib", "Failed with result")
    time.sleep(LATE_ADDRESS_SECONDS)
    assert "repeated too quickly" not in a.journal("coordlib"), "systemd has given up on the unit"
    a.add_address()
    _await_line(a, "coordlib", "serves cluster")
    a.run("systemctl", "start", "shop")
    assert_serving(a, b, c)
    _await_member(a, "coordlib")


def hardening(a: Host, b: Host, c: Host) -> None:
    """The application starts the member on one host, and `coordlib serve` runs it on another."""
    for host in (a, b):
        host.install("shop.service.d/hardening.conf", HARDENING)
        host.install("coordlib.service.d/hardening.conf", HARDENING)
    _restart(a, "shop")
    _switch_to_serve_unit(b)
    c.run("systemctl", "stop", "shop")  # so that the quorum needs both hardened members
    assert_serving(a, b)
    for host in (a, b):
        # In a container, systemd silently skips the restrictions that it is not permitted to apply.
        assert "NoNewPrivs:\t1" in host.run("cat", f"/proc/{host.member_pid()}/status")
        assert host.run("findmnt", f"--task={host.member_pid()}", "-no", "VFS-OPTIONS", "/").startswith("ro")
    _assert_no_trouble(a, b, c)


def reboot(a: Host, b: Host, c: Host) -> None:
    _switch_to_serve_unit(b)
    with _worker(c):
        for host in (a, b):
            with _timed(f"rebooting {host.name}"):
                host.reboot()
                assert_serving(host)
            assert_serving(a, b, c)
    _assert_no_trouble(a, b, c)


SCENARIOS: list[Callable[[Host, Host, Host], None]] = [
    documented_unit,
    default_kill_mode,
    draining_worker,
    mixed_kill_mode,
    timer,
    serve_unit,
    late_address,
    hardening,
    reboot,
]


def assert_serving(*hosts: Host) -> None:
    """Wait until the application on each host answers, and assert that they all increment the same counter."""
    counts = [_request(host) for host in hosts]
    assert counts == sorted(set(counts)), f"the counter did not increase with each request: {counts}"


def _request(host: Host) -> int:
    program = "from urllib.request import urlopen; print(int(urlopen('http://127.0.0.1:8000').read()))"
    until(lambda: _is_listening(host), WAIT_SECONDS)
    return int(host.run("python3", "-c", program))


def _is_listening(host: Host) -> bool:
    try:
        host.run("bash", "-c", ": </dev/tcp/127.0.0.1/8000")
    except CommandError:
        return False
    return True


def _assert_no_trouble(*hosts: Host) -> None:
    for host in hosts:
        trouble = re.findall(
            r".*(?:Killing process|timed out\.|Failed with result|CRITICAL).*", host.journal(*SERVICES)
        )
        assert not trouble, "\n".join(trouble)


def _await_line(host: Host, unit: str, text: str) -> None:
    until(lambda: text in host.journal(unit), WAIT_SECONDS)


def _await_member(host: Host, unit: str) -> None:
    until(lambda: host.member_unit() is not None, WAIT_SECONDS)
    owner = host.member_unit()
    assert owner == unit, f"the member of {host.name} runs in {owner}.service instead of {unit}.service"


@contextmanager
def _timed(action: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"  {action} took {time.monotonic() - started:.1f} s", flush=True)


def _restart(host: Host, unit: str) -> None:
    with _timed(f"restarting {unit} on {host.name} until it answered a request"):
        host.run("systemctl", "restart", unit)
        assert_serving(host)


def _install_service(host: Host, name: str, command: str, settings: str) -> None:
    """Install a copy of the guide's `shop.service` with another command and additional settings."""
    host.install(f"{name}.service", documented(f"{UNITS}/shop.service"))
    host.install(f"{name}.service.d/command.conf", f"[Service]\nExecStart=\nExecStart={command}\n{settings}\n")


def _switch_to_serve_unit(host: Host) -> None:
    host.run("systemctl", "stop", "shop")
    host.install("coordlib.service", documented(f"{UNITS}/coordlib.service"))
    host.run("systemctl", "enable", "--now", "coordlib")
    _await_line(host, "coordlib", "serves cluster")
    host.run("systemctl", "start", "shop")
    assert_serving(host)
    _await_member(host, "coordlib")


@contextmanager
def _worker(host: Host, kill_mode: str = "control-group") -> Iterator[None]:
    """Run the worker during the block, and assert that it holds its lock throughout and makes its final write."""
    _install_service(host, "worker", f"{BIN}/python -m shop.worker", f"KillMode={kill_mode}\nRestart=no")
    host.run("systemctl", "start", "worker")
    _await_line(host, "worker", "worker: wrote")
    yield
    host.write(FINISH, "")
    with _timed(f"stopping worker on {host.name}"):
        host.run("systemctl", "stop", "worker")
    assert "worker: finished" in host.journal("worker"), "the worker did not make its final write"


@contextmanager
def _worker_beside_shop(host: Host, kill_mode: str) -> Iterator[None]:
    """Give both units the same `KillMode`, and run the worker with a leader that `shop.service` has started."""
    host.install("shop.service.d/kill.conf", f"[Service]\nKillMode={kill_mode}\n")
    with _worker(host, kill_mode):
        _await_member(host, "shop")
        host.run("sh", "-c", f"set -a; . /etc/shop/coordlib.env; {BIN}/coordlib transfer --timeout 30 {host.name}")
        yield


def _outlast_session(host: Host) -> None:
    """Let the worker write for so long that its lock would expire if its session were no longer being renewed."""
    target = host.journal("worker").count("worker: wrote") + WRITES_PER_SESSION

    def has_written() -> bool:
        assert host.show("worker", "ActiveState") == "active", "the worker has lost its lock, or a write has failed"
        return host.journal("worker").count("worker: wrote") >= target

    until(has_written, WAIT_SECONDS)
