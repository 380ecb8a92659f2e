"""Tests of running one host and growing to three (see `docs/operate/maintenance.md`), with real processes."""

from __future__ import annotations

import json
import signal
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import coordlib
from coordlib.testing.ports import free_endpoints
from tests.support.clusters import SECRET
from tests.support.command_line import CommandLine
from tests.support.programs import Program, has_ended, host_of, until

pytestmark = pytest.mark.slow

WORK = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
with cluster, cluster.lock("work") as grant:
    print(grant.token, cluster.ids("orders").mint(), flush=True)
    signal.sigwait([signal.SIGUSR1])
    print(grant.lost, flush=True)
"""


def numbers_of(program: Program) -> tuple[int, int]:
    """Wait until the program holds the lock, and return its token and an id."""
    token, id = map(int, program.line().split())
    return token, id


def finish(program: Program, directory: Path) -> None:
    """Check that the program has kept its lock, and wait until it and its member have stopped."""
    member = host_of(directory)
    program.kill(signal.SIGUSR1)
    assert program.line() == "False"
    until(lambda: has_ended(member))


@pytest.mark.parametrize("origin", ["loopback", "local_dir"])
def test_a_single_machine_grows_to_three_hosts(
    origin: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    endpoints = free_endpoints(["before", "local", "b", "c"])
    before = endpoints.pop("before")

    def settings(node: str, members: dict[str, str]) -> dict[str, str]:
        return {
            "COORDLIB_CLUSTER": "local",
            "COORDLIB_NODE": node,
            "COORDLIB_MEMBERS": ",".join(map("=".join, members.items())),
            "COORDLIB_SECRET_FILE": f"{tmp_path}/local/secret",
            "COORDLIB_DATA_DIR": f"{tmp_path}/{node}/data",
        }

    alone = {"COORDLIB_LOCAL_DIR": f"{tmp_path}/local"}
    if origin == "loopback":
        alone = settings("local", {"local": before})
        (tmp_path / "local").mkdir()
        (tmp_path / "local/secret").write_text(SECRET)
    with Program(WORK, alone) as program:
        numbers = [numbers_of(program)]
        finish(program, tmp_path / "local/data")

    cli = CommandLine(monkeypatch, capsys)
    for name, value in settings("b", endpoints).items():
        monkeypatch.setenv(name, value)
    with Program(WORK, settings("local", endpoints)) as program, ExitStack() as stack:
        numbers.append(numbers_of(program))
        cli(f"members add b={endpoints['b']} c={endpoints['c']} --wait 0 --timeout 15")
        b, c = (stack.enter_context(closing(coordlib.Cluster.from_env(settings(node, endpoints)))) for node in "bc")
        b.start(wait=False)
        c.start(wait=False)
        members = json.loads(cli("members wait --json --timeout 15"))
        assert {m["name"]: (m["state"], m["endpoint"]) for m in members} == {
            name: ("voter", endpoint) for name, endpoint in endpoints.items()
        }
        assert b.lock("work").locked()

        # The new hosts carry on without the first machine.
        finish(program, tmp_path / "local/data")
        with c.lock("work") as grant:
            numbers.append((grant.token, c.ids("orders").mint()))
    tokens, ids = zip(*numbers, strict=True)
    assert tokens[0] < tokens[1] < tokens[2]
    assert len(set(ids)) == 3
