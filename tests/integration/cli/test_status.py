"""Tests of `coordlib status`, `locks` and `serve`, with real members and real sockets."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from coordlib import Cluster
from coordlib.cli.status import render
from coordlib.monitoring.health import Survey
from coordlib.node.client.driver import ClientDriver
from tests.support.clusters import OTHER_SECRET, assert_start_fails
from tests.support.command_line import CommandLine, Members, free_endpoint
from tests.support.programs import until
from tests.support.status_site import TOKEN, Site


@pytest.fixture
def environment(cli_members: Members, cli: CommandLine) -> Members:
    cli.use(cli_members)
    return cli_members


def test_status_shows_every_member_of_a_healthy_cluster(environment: Members, cli: CommandLine) -> None:
    until(lambda: all(m["is_up"] for c in environment.clusters.values() for m in c.stats()["members"].values()))
    # A follower applies an entry a moment after the leader.
    until(lambda: all(cluster.stats()["sessions"] == 3 for cluster in environment.clusters.values()))
    out = cli("status")
    assert "leads term" in out
    rows = [line.split() for line in out.splitlines() if line[:2] in ("a ", "b ", "c ")]
    assert sorted(row[1] for row in rows) == ["follower", "follower", "leader"]
    assert all(int(number) > 0 for row in rows for number in row[2:5])
    assert {"3"} == {row[6] for row in rows}  # one session for each member's application, and none for this command
    assert sorted(environment.endpoints.values()) == sorted(row[-1] for row in rows)
    assert "problems" not in out


def test_status_learns_the_other_members_from_one_endpoint(
    cli_members: Members, cli: CommandLine, tmp_path: Path
) -> None:
    (tmp_path / "secret").write_text(f"# of the tests\n{cli_members.secret}\n")
    cli.set(secret=OTHER_SECRET)  # --secret-file takes precedence
    arguments = f"--endpoints {cli_members.endpoints['b']} --cluster shop"
    until(lambda: all(m["is_up"] for c in cli_members.clusters.values() for m in c.stats()["members"].values()))
    answer = json.loads(cli(f"status --json {arguments} --secret-file {tmp_path / 'secret'}"))
    assert sorted(answer["members"]) == ["a", "b", "c"]
    assert answer["problems"] == []
    assert answer["members"]["a"]["wire"]["frames_received"] > 0


def test_without_a_quorum_the_commands_name_the_missing_members_and_the_remedies(
    environment: Members, cli: CommandLine
) -> None:
    environment.close("b", "c")
    until(lambda: not environment.clusters["a"].stats()["leader"])
    out = cli("status", 1)
    assert "NO LEADER" in out
    (row,) = [line.split() for line in out.splitlines() if line.startswith("a ")]
    assert row[1] != "leader"
    assert int(row[4]) > 0  # the applied index
    for name in ("b", "c"):
        assert f"{name} at {environment.endpoints[name]} does not answer" in out
    assert "start the missing members" in out and "`coordlib repair`" in out
    # Repeat the commands, because connecting may take longer than the timeout.
    until(lambda: "no leader" in cli.refusal("locks list --timeout 0.5"))
    until(lambda: "`coordlib repair`" in cli.refusal("members replace c --timeout 0.5"))


@pytest.mark.slow
def test_a_probe_of_one_member_does_not_depend_on_the_others(environment: Members, cli: CommandLine) -> None:
    """With --endpoints, the exit code reflects only the listed members, although the output covers all of them."""
    lost = environment.endpoints["c"]
    environment.close("c")
    until(lambda: environment.clusters["a"].stats()["leader"] in ("a", "b"))
    probe = "status --cluster shop --endpoints"
    assert f"c at {lost} does not answer" in cli(f"{probe} {environment.endpoints['a']}")
    cli(f"{probe} {environment.endpoints['a']},{lost}", 1)
    cli("status", 1)


def test_a_command_with_the_wrong_secret_explains_the_problem(cluster: Cluster, cli: CommandLine) -> None:
    cli.set(secret=OTHER_SECRET)
    # Repeat the command, because on a busy machine it may time out before the member rejects the secret.
    until(lambda: "COORDLIB_SECRET" in cli.refusal("status --timeout 0.5"))
    until(lambda: "COORDLIB_SECRET" in str(json.loads(cli("status --timeout 0.5 --json", 2))["problems"]))


def test_a_client_that_knows_of_a_leader_does_not_blame_a_missing_one(solo: Members) -> None:
    driver = solo.clusters["solo"]._node.driver
    assert isinstance(driver, ClientDriver)
    until(lambda: driver.leader_of_member)
    assert "the leader solo has not answered" in str(driver.ask(driver._why_no_quorum, 30))


@pytest.mark.slow
def test_a_member_with_the_wrong_secret_fails_to_start_and_status_says_why(
    environment: Members, cli: CommandLine
) -> None:
    environment.close("c")
    assert_start_fails(environment.make("c", secret=OTHER_SECRET, start_timeout=1.5), "COORDLIB_SECRET")
    out = cli("status", 1)
    assert "a wrong secret" in out
    assert "c at" in out


def test_without_an_answering_member_status_fails_within_the_timeout(cli: CommandLine) -> None:
    endpoint = free_endpoint()
    cli.set(secret=OTHER_SECRET)
    assert f"nothing answers at {endpoint}" in cli.refusal(
        f"status --endpoints {endpoint} --cluster shop --timeout 0.3"
    )


def test_missing_settings_are_named(cli: CommandLine) -> None:
    assert "--endpoints" in cli.refusal("status")
    assert "--cluster" in cli.refusal("status --endpoints tcp://127.0.0.1:1")
    assert "secret is missing" in cli.refusal("locks list --endpoints tcp://127.0.0.1:1 --cluster shop")


def test_status_waits_for_members_if_a_newcomer_answers_first(
    cluster: Cluster, cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, ask = [{"d": {"is_formed": False}}], ClientDriver.ask_status

    def ask_status(driver: ClientDriver, seconds: float) -> object:
        return first.pop() if first and driver.name.startswith("status-") else ask(driver, seconds)

    monkeypatch.setattr(ClientDriver, "ask_status", ask_status)
    assert "not formed" not in cli("status")
    assert not first


def test_status_takes_the_leader_from_the_follower_with_the_newest_term() -> None:
    """When `coordlib status` cannot reach the leader, it has to rely on what the followers report."""
    numbers = {"is_formed": True, "commit_index": 9, "applied_index": 9, "sessions": 3, "clients": 0}
    members = {name: {"endpoint": f"tcp://{name}:7400"} for name in "abc"}
    follower = {**numbers, "role": "follower", "members": members}
    text = "\n".join(render(Survey("shop", {"b": {**follower, "term": 4, "leader": "a"}})))
    assert text.startswith("cluster 'shop': a leads term 4\n")
    statuses = {"b": {**follower, "term": 4, "leader": "a"}, "c": {**follower, "term": 5, "leader": ""}}
    assert "NO LEADER" in "\n".join(render(Survey("shop", statuses)))


def test_each_problem_is_shown_once() -> None:
    status = {
        "is_formed": False,
        "clients": 1,
        "problems": ["the disk is another's"],
        "wire_problems": {"b": "cannot talk to b", "b2": "cannot talk to b"},
        "wire": {"auth-failed": 1200, "refused-wrong-key": 3, "refused-no-handshake": 2, "quarantined": 0},
    }
    text = "\n".join(render(Survey("shop", {"a": status}, ["cannot talk to c"])))
    assert "not formed yet" in text
    for words in ("1,200 messages that failed authentication", "3 connections refused", "another's", "to c"):
        assert words in text
    assert text.count("cannot talk to b") == 1
    assert "quarantine" not in text
    assert text.count("a wrong secret") == 1


def test_locks_lists_holders_and_waiters(cluster: Cluster, cli: CommandLine) -> None:
    assert "no lock is held" in cli("locks list")
    with cluster.lock("invoice-42") as grant, cluster.lock("über"):
        locks = json.loads(cli("locks list --json"))
        assert [("invoice-42", grant.token), ("über", grant.token + 1)] == [
            (lock["lock"], lock["token"]) for lock in locks
        ]
        assert {(f"solo.{os.getpid()}", 0)} == {(lock["holder"], lock["waiters"]) for lock in locks}
        assert ["invoice-42", f"solo.{os.getpid()}", "holding", str(grant.token), "0"] in [
            line.split()[:-1] for line in cli("locks list").splitlines()
        ]
        assert cli("locks list").splitlines()[0].split()[-1] == "held_seconds"
        assert locks[0]["held_seconds"] >= locks[1]["held_seconds"] >= 0
        assert [lock["lock"] for lock in json.loads(cli("locks list --json --prefix ü"))] == ["über"]


def test_locks_shows_and_breaks_a_lock(cluster: Cluster, cli: CommandLine) -> None:
    grant = cluster.lock("report").acquire()
    assert [(row["owner"], row["state"]) for row in json.loads(cli("locks show report --json"))] == [
        (f"solo.{os.getpid()}", "holding")
    ]
    with pytest.raises(SystemExit, match="2"):
        cli("locks break")
    cli("locks break report")
    assert grant and grant.lost and not cluster.lock("report").locked()


def test_a_lease_can_be_released_with_the_command_that_break_suggests(cluster: Cluster, cli: CommandLine) -> None:
    assert cluster.lease("nightly report").acquire(ttl=600)
    cli(cli("locks break 'nightly report'").split("`")[1].removeprefix("coordlib "))
    assert cluster.lease("nightly report").remaining() is None


def test_a_command_starts_the_member_of_a_local_directory(cli: CommandLine, tmp_path: Path) -> None:
    cli.set(local_dir=tmp_path)
    assert cli("locks list --timeout 60") == "no lock is held"


def test_break_names_the_lock_of_an_election(cluster: Cluster, cli: CommandLine) -> None:
    with cluster.election("indexer"):
        assert "break 'coordlib.election.indexer'" in cli("locks break indexer")


# -- serve ---------------------------------------------------------------------------------------------------


class ServeProcess:
    """A `coordlib serve` subprocess that inherits the test's environment variables."""

    def __init__(self, directory: Path, arguments: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "coordlib.cli", "serve", *arguments.split()],
            cwd=directory,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def first_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send a signal, and assert that the process exits cleanly."""
        self.process.send_signal(number)
        _, errors = self.process.communicate(timeout=20)
        assert self.process.returncode == 0 and "Traceback" not in errors, errors

    def close(self) -> None:
        with self.process:
            self.process.kill()


def write_config(directory: Path) -> Path:
    path = directory / "solo.toml"
    path.write_text(
        f'cluster = "shop"\nnode = "solo"\nsecret = "{OTHER_SECRET}"\ndata_dir = "data"\n'
        f'[members]\nsolo = "{free_endpoint()}"\n'
    )
    return path


def test_serve_runs_until_a_signal_and_restarts_from_its_disk(tmp_path: Path, cli: CommandLine) -> None:
    config = write_config(tmp_path)
    for number, term in ((signal.SIGTERM, 1), (signal.SIGINT, 2)):
        with closing(ServeProcess(tmp_path, f"--config {config}")) as served:
            line = served.first_line()
            assert "solo serves cluster 'shop' at tcp://127.0.0.1:" in line
            assert f"solo leads term {term}" in line
            assert "leads term" in cli(f"status --config {config}")
            served.stop(number)


def test_arguments_of_serve_override_the_environment(tmp_path: Path, cli: CommandLine) -> None:
    cli.set(secret=OTHER_SECRET, cluster="other", node="solo")
    with closing(ServeProcess(tmp_path, f"--cluster shop --members solo={free_endpoint()} --data-dir data")) as served:
        assert "cluster 'shop'" in served.first_line()
        assert (tmp_path / "data").is_dir()
        served.stop()


@pytest.mark.slow
def test_a_signal_stops_serve_while_it_waits_for_the_other_members(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a", "b"], tmp_path), "a")
    with closing(ServeProcess(tmp_path, "--verbose")) as served:
        assert any("node started" in line for line in served.process.stderr or ())
        served.stop()


@pytest.mark.slow
def test_serve_answers_probes_while_it_waits_for_the_others(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a", "b"], tmp_path), "a")
    cli.set(http_token=TOKEN)
    with closing(ServeProcess(tmp_path, "--http 127.0.0.1:0")) as served:
        site = Site(served.first_line().split()[-1])
        assert [site.ask(path)[0] for path in ("livez", "readyz", "metrics")] == [200, 503, 200]
        until(lambda: site.overview()["headline"] == "not formed yet")
        served.stop()


def test_serve_explains_a_bad_http_address(solo: Members, tmp_path: Path, cli: CommandLine) -> None:
    taken = solo.endpoints["solo"].removeprefix("tcp://")
    for address, words in (("7480", "must look like"), (":70000", "must look like"), (taken, "another address")):
        assert words in cli.refusal(f"serve --config {write_config(tmp_path)} --http {address}")


def test_serve_explains_why_it_cannot_start(solo: Members, tmp_path: Path, cli: CommandLine) -> None:
    assert "Set COORDLIB_CLUSTER" in cli.refusal("serve")
    (tmp_path / "bad.toml").write_text('cluster = "shop"\ncolour = "red"\n')
    assert "colour" in cli.refusal(f"serve --config {tmp_path / 'bad.toml'}")
    cli.use(solo)
    assert "is taken" in cli.refusal(f"serve --node solo --data-dir {tmp_path / 'other'}")


def test_serve_refuses_a_writable_status_page_without_an_address(tmp_path: Path, cli: CommandLine) -> None:
    assert "--http-writable needs --http" in cli.refusal(f"serve --config {write_config(tmp_path)} --http-writable")


def test_serve_refuses_a_data_directory_that_is_a_file(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a"], tmp_path), "a")
    (tmp_path / "a").write_text("notes")
    assert "data_dir must be a directory" in cli.refusal("serve")
    assert (tmp_path / "a").read_text() == "notes"


def test_a_second_serve_is_refused_and_leaves_the_first_running(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a"], tmp_path), "a")
    with closing(ServeProcess(tmp_path, "")) as served:
        assert "a leads term 1" in served.first_line()
        assert "is in use" in cli.refusal("serve")
        assert "a leads term 1" in cli("status")
        served.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shards", "options", "replacement"),
    [(1, "", None), (1, "", Path.mkdir), (1, "", Path.touch), (1, "--http 127.0.0.1:0", None), (2, "", None)],
)
def test_serve_fails_when_its_directory_vanishes(
    tmp_path: Path, cli: CommandLine, shards: int, options: str, replacement: Callable[[Path], None] | None
) -> None:
    cli.use(Members(["a"], tmp_path, shards), "a")
    with closing(ServeProcess(tmp_path, f"--data-dir data {options}")) as served:
        assert any("serves cluster" in line for line in served.process.stdout or ())
        (tmp_path / "data").rename(tmp_path / "moved")
        if replacement is not None:
            replacement(tmp_path / "data")
        _, errors = served.process.communicate(timeout=50)
    assert served.process.returncode == 2 and "the directory back" in errors and "Traceback" not in errors, errors


@pytest.mark.slow
def test_serve_fails_when_its_directory_vanishes_while_it_waits_for_others(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a", "b"], tmp_path), "a")
    with closing(ServeProcess(tmp_path, "--verbose")) as served:
        assert any("node started" in line for line in served.process.stderr or ())
        (tmp_path / "a").rename(tmp_path / "moved")
        assert served.process.wait(50) == 2


def test_serve_gives_up_after_its_start_timeout(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a", "b"], tmp_path), "a")
    cli.set(start_timeout=0.2)
    assert "did not start within 0.2 s" in cli.refusal("serve")


@pytest.mark.slow
def test_serve_runs_a_member_with_shards(tmp_path: Path, cli: CommandLine) -> None:
    cli.use(Members(["a"], tmp_path, shards=2), "a")
    with closing(ServeProcess(tmp_path, "")) as served:
        assert "a serves cluster 'shop'" in served.first_line()
        assert cli("locks list") == "no lock is held"
        served.stop()
