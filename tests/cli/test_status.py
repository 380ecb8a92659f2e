"""`coordlib status`, `locks` and `serve`, with real members and real sockets."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordlib.cli import main
from coordlib.cli.status import render
from coordlib.monitoring.health import Survey
from coordlib.node.client.driver import ClientDriver
from coordlib.wire.keys import generate_secret
from tests.cli.conftest import Members, free_endpoint
from tests.clusters import assert_start_fails
from tests.monitoring.conftest import TOKEN, Site
from tests.programs import until

OTHER_SECRET = generate_secret(lambda size: b"x" * size)


@pytest.fixture
def environment(three: Members, monkeypatch: pytest.MonkeyPatch) -> Members:
    for name, value in three.environment.items():
        monkeypatch.setenv(name, value)
    return three


def test_status_shows_every_member_of_a_healthy_cluster(
    environment: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    """A leader, two followers, indexes and sessions. The exit code is 0, and there are no problems."""
    until(
        lambda: all(m["is_up"] for c in environment.clusters.values() for m in c.stats()["members"].values())
    )
    # A follower applies an entry a moment after the leader.
    until(lambda: all(cluster.stats()["sessions"] == 3 for cluster in environment.clusters.values()))
    assert main(["status"]) == 0
    out = capsys.readouterr().out
    assert "leads term" in out
    rows = [line.split() for line in out.splitlines() if line[:2] in ("a ", "b ", "c ")]
    assert sorted(row[1] for row in rows) == ["follower", "follower", "leader"]
    assert all(int(number) > 0 for row in rows for number in row[2:5])
    assert {"3"} == {
        row[6] for row in rows
    }  # one session for each member's application, and none for this command
    assert sorted(environment.endpoints.values()) == sorted(row[-1] for row in rows)
    assert "problems" not in out


def test_status_learns_the_other_members_from_one_endpoint(
    three: Members, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """--endpoints, --cluster and a secret file are enough. With --json it prints the members' complete status."""
    (tmp_path / "secret").write_text(f"# of the tests\n{three.secret}\n")
    monkeypatch.setenv("COORDLIB_SECRET", OTHER_SECRET)  # the argument overrides it
    arguments = ["--endpoints", three.endpoints["b"], "--cluster", "shop"]
    until(lambda: all(m["is_up"] for c in three.clusters.values() for m in c.stats()["members"].values()))
    assert main(["status", "--json", *arguments, "--secret-file", str(tmp_path / "secret")]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert sorted(answer["members"]) == ["a", "b", "c"]
    assert answer["problems"] == []
    assert answer["members"]["a"]["wire"]["frames_received"] > 0


def test_status_reads_a_members_file(
    three: Members, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    members = "\n".join(f'{name} = "{endpoint}"' for name, endpoint in three.endpoints.items())
    config = tmp_path / "a.toml"
    config.write_text(f'cluster = "shop"\nnode = "a"\nsecret = "{three.secret}"\n[members]\n{members}\n')
    assert main(["status", "--config", str(config)]) == 0
    assert "leads term" in capsys.readouterr().out


def test_status_needs_no_leader(environment: Members, capsys: pytest.CaptureFixture[str]) -> None:
    """With one of three members there is no quorum. The output says so, and names the missing members."""
    environment.close("b")
    environment.close("c")
    assert main(["status"]) == 1
    out = capsys.readouterr().out
    assert "NO LEADER" in out
    (row,) = [line.split() for line in out.splitlines() if line.startswith("a ")]
    assert row[1] != "leader"
    assert int(row[4]) > 0  # what it has applied
    for name in ("b", "c"):
        assert f"{name} at {environment.endpoints[name]} does not answer" in out


def test_a_probe_of_one_member_does_not_depend_on_the_others(
    environment: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    """With --endpoints, the exit code is about the members there. The output still names the one that is down."""
    lost = environment.endpoints["c"]
    environment.close("c")
    probe = ["status", "--cluster", "shop", "--endpoints"]
    assert main([*probe, environment.endpoints["a"]]) == 0
    assert f"c at {lost} does not answer" in capsys.readouterr().out
    assert main([*probe, f"{environment.endpoints['a']},{lost}"]) == 1
    assert main(["status"]) == 1


def test_a_wrong_secret_of_the_command_is_explained(
    environment: Members, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_SECRET", OTHER_SECRET)
    assert main(["status", "--timeout", "1"]) == 2
    captured = capsys.readouterr()
    assert "COORDLIB_SECRET" in captured.err
    assert "Traceback" not in captured.err
    assert main(["status", "--timeout", "1", "--json"]) == 2
    assert any("COORDLIB_SECRET" in text for text in json.loads(capsys.readouterr().out)["problems"])


def test_a_wrong_secret_of_a_member_is_explained(
    environment: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    """The member does not start. The status of the others has the reason."""
    environment.close("c")
    assert_start_fails(environment.make("c", secret=OTHER_SECRET, start_timeout=1.5), "COORDLIB_SECRET")
    assert main(["status"]) == 1
    out = capsys.readouterr().out
    assert "a wrong secret" in out
    assert "c at" in out


def test_without_an_answering_member_status_fails_within_the_timeout(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    endpoint = free_endpoint()
    monkeypatch.setenv("COORDLIB_SECRET", OTHER_SECRET)
    assert main(["status", "--endpoints", endpoint, "--cluster", "shop", "--timeout", "0.3"]) == 2
    assert f"nobody answers at {endpoint}" in capsys.readouterr().err


def test_missing_settings_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status"]) == 2
    assert "--endpoints" in capsys.readouterr().err
    assert main(["status", "--endpoints", "tcp://127.0.0.1:1"]) == 2
    assert "--cluster" in capsys.readouterr().err
    assert main(["locks", "--endpoints", "tcp://127.0.0.1:1", "--cluster", "shop"]) == 2
    assert "secret is missing" in capsys.readouterr().err


def test_status_waits_for_members_if_a_newcomer_answers_first(
    environment: Members, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, ask = [{"d": {"is_formed": False}}], ClientDriver.ask_status
    monkeypatch.setattr(ClientDriver, "ask_status", lambda *args: first.pop() if first else ask(*args))
    main(["status"])
    assert "not formed" not in capsys.readouterr().out


def test_a_follower_names_the_leader() -> None:
    """The command may be unable to reach the leader. A member that still knows only an older term does not count."""
    numbers = {"is_formed": True, "commit_index": 9, "applied_index": 9, "sessions": 3, "clients": 0}
    members = {name: {"endpoint": f"tcp://{name}:7400"} for name in "abc"}
    follower = {**numbers, "role": "follower", "members": members}
    text = render(Survey("shop", {"b": {**follower, "term": 4, "leader": "a"}}))
    assert text.startswith("cluster 'shop': a leads term 4\n")
    statuses = {"b": {**follower, "term": 4, "leader": "a"}, "c": {**follower, "term": 5, "leader": ""}}
    assert "NO LEADER" in render(Survey("shop", statuses))


def test_each_problem_is_shown_once() -> None:
    """Counters of bad input, and problems of members. A member without a cluster has no indexes."""
    status = {
        "is_formed": False,
        "clients": 1,
        "problems": ["the disk is another's"],
        "wire_problems": {"b": "cannot talk to b", "b2": "cannot talk to b"},
        "wire": {"auth-failed": 1200, "refused-wrong-key": 3, "frames_sent": 9, "quarantined": 0},
    }
    text = render(Survey("shop", {"a": status}, ["cannot talk to c"]))
    assert "not formed yet" in text
    for words in ("1,200 messages that failed authentication", "3 connections refused", "another's", "to c"):
        assert words in text
    assert text.count("cannot talk to b") == 1
    assert "quarantine" not in text


def test_locks_lists_holders_and_waiters(environment: Members, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = environment.clusters["b"]
    assert main(["locks"]) == 0
    assert "no lock is held" in capsys.readouterr().out
    with cluster.lock("invoice-42") as grant, cluster.lock("über"):
        assert main(["locks", "--json"]) == 0
        locks = json.loads(capsys.readouterr().out)
        assert [("invoice-42", grant.token), ("über", grant.token + 1)] == [
            (lock["lock"], lock["token"]) for lock in locks
        ]
        assert {(f"b.{os.getpid()}", 0)} == {(lock["holder"], lock["waiters"]) for lock in locks}
        assert main(["locks"]) == 0
        assert ["invoice-42", f"b.{os.getpid()}", str(grant.token), "0"] in [
            line.split() for line in capsys.readouterr().out.splitlines()
        ]


def test_locks_shows_and_breaks_a_lock(environment: Members, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = environment.clusters["b"]
    grant = cluster.lock("report").acquire()
    assert main(["locks", "show", "report", "--json"]) == 0
    assert [(row["owner"], row["state"]) for row in json.loads(capsys.readouterr().out)] == [
        (f"b.{os.getpid()}", "holding")
    ]
    assert main(["locks", "break"]) == 2
    assert main(["locks", "break", "report"]) == 0
    assert grant and grant.lost and not cluster.lock("report").locked()


def test_break_names_the_lock_of_an_election(
    environment: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    with environment.clusters["b"].election("indexer"):
        assert main(["locks", "break", "indexer"]) == 0
    assert "break 'coordlib.election.indexer'" in capsys.readouterr().out


def test_locks_without_a_leader_is_an_error(environment: Members, capsys: pytest.CaptureFixture[str]) -> None:
    environment.close("b")
    environment.close("c")
    assert main(["locks", "--timeout", "0.5"]) == 2
    assert "no leader" in capsys.readouterr().err


# -- serve ---------------------------------------------------------------------------------------------------


class Served:
    """`coordlib serve` in its own process."""

    def __init__(self, directory: Path, *arguments: str, environment: dict[str, str] | None = None) -> None:
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("COORDLIB_")}
        self.process = subprocess.Popen(
            [sys.executable, "-m", "coordlib.cli", "serve", *arguments],
            cwd=directory,
            env={**inherited, "PYTHONPATH": os.pathsep.join(filter(None, sys.path)), **(environment or {})},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def first_line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def end(self, number: int) -> tuple[int, str]:
        self.process.send_signal(number)
        _, err = self.process.communicate(timeout=20)
        return self.process.returncode, err


@pytest.fixture
def served() -> Iterator[list[Served]]:
    running: list[Served] = []
    yield running
    for one in running:
        if one.process.poll() is None:
            one.process.kill()
        one.process.communicate()


def config_of(directory: Path) -> Path:
    path = directory / "solo.toml"
    path.write_text(
        f'cluster = "shop"\nnode = "solo"\nsecret = "{OTHER_SECRET}"\ndata_dir = "data"\n'
        f'[members]\nsolo = "{free_endpoint()}"\n'
    )
    return path


def test_serve_runs_until_a_signal_and_restarts_from_its_disk(
    tmp_path: Path, served: list[Served], capsys: pytest.CaptureFixture[str]
) -> None:
    """It prints one line when it is ready. Both SIGTERM and SIGINT stop it cleanly."""
    config = config_of(tmp_path)
    for number, term in ((signal.SIGTERM, 1), (signal.SIGINT, 2)):
        served.append(Served(tmp_path, "--config", str(config)))
        line = served[-1].first_line()
        assert "solo serves cluster 'shop' at tcp://127.0.0.1:" in line
        assert f"solo leads term {term}" in line
        assert main(["status", "--config", str(config)]) == 0
        capsys.readouterr()
        code, err = served[-1].end(number)
        assert code == 0
        assert "Traceback" not in err


def test_arguments_of_serve_override_the_environment(tmp_path: Path, served: list[Served]) -> None:
    environment = {"COORDLIB_SECRET": OTHER_SECRET, "COORDLIB_CLUSTER": "other", "COORDLIB_NODE": "solo"}
    members = f"solo={free_endpoint()}"
    arguments = ("--cluster", "shop", "--members", members, "--data-dir", str(tmp_path / "data"))
    served.append(Served(tmp_path, *arguments, environment=environment))
    assert "cluster 'shop'" in served[0].first_line()
    assert (tmp_path / "data").is_dir()
    assert served[0].end(signal.SIGTERM)[0] == 0


def test_a_signal_stops_serve_during_its_start(tmp_path: Path, served: list[Served]) -> None:
    """While it waits for the other members."""
    members = f"a={free_endpoint()},b={free_endpoint()}"
    environment = {"COORDLIB_SECRET": OTHER_SECRET, "COORDLIB_CLUSTER": "shop", "COORDLIB_NODE": "a"}
    arguments = ("--verbose", "--members", members, "--data-dir", str(tmp_path / "data"))
    served.append(Served(tmp_path, *arguments, environment=environment))
    err = served[0].process.stderr
    assert err is not None
    while "node started" not in err.readline():
        assert served[0].process.poll() is None
    code, rest = served[0].end(signal.SIGTERM)
    assert code == 0
    assert "Traceback" not in rest


def test_serve_answers_probes_while_it_waits_for_the_others(tmp_path: Path, served: list[Served]) -> None:
    environment = {"COORDLIB_SECRET": OTHER_SECRET, "COORDLIB_CLUSTER": "shop", "COORDLIB_HTTP_TOKEN": TOKEN}
    members = f"a={free_endpoint()},b={free_endpoint()}"
    arguments = ("--http", "127.0.0.1:0", "--node", "a", "--members", members, "--data-dir", "data")
    served.append(Served(tmp_path, *arguments, environment=environment))
    site = Site(served[0].first_line().split()[-1])
    assert [site.ask(path)[0] for path in ("livez", "readyz", "metrics")] == [200, 503, 200]
    assert site.overview()["headline"] == "not formed yet"
    code, err = served[0].end(signal.SIGTERM)
    assert code == 0
    assert "Traceback" not in err


def test_serve_explains_a_bad_http_address(
    solo: Members, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    taken = solo.endpoints["solo"].removeprefix("tcp://")
    for address, words in (
        ("7480", "must look like"),
        (":70000", "must look like"),
        (taken, "another address"),
    ):
        assert main(["serve", "--config", str(config_of(tmp_path)), "--http", address]) == 2
        assert words in capsys.readouterr().err


def test_serve_explains_why_it_cannot_start(
    solo: Members, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Missing settings, an unknown key, a port in use: one message each, and exit code 2."""
    assert main(["serve"]) == 2
    assert "Set COORDLIB_CLUSTER" in capsys.readouterr().err
    (tmp_path / "bad.toml").write_text('cluster = "shop"\ncolour = "red"\n')
    assert main(["serve", "--config", str(tmp_path / "bad.toml")]) == 2
    assert "colour" in capsys.readouterr().err
    for name, value in solo.environment.items():
        monkeypatch.setenv(name, value)
    assert main(["serve", "--node", "solo", "--data-dir", str(tmp_path / "other")]) == 2
    assert "is taken" in capsys.readouterr().err
