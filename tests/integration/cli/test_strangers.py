"""Tests that `coordlib status` and `doctor` fail if a listed host answers but is not a member of the cluster."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters import OTHER_SECRET, SECRET
from tests.support.command_line import CommandLine, Members
from tests.support.programs import until

STRANGER = "answers, but is not a member of this cluster"


@pytest.fixture
def hosts(tmp_path: Path, cli: CommandLine) -> Iterator[Members]:
    """Yield two listed hosts, of which "a" has formed a cluster alone, and "b" is not running."""
    hosts = Members(["a", "b"], tmp_path)
    cli.use(hosts)
    start_alone(hosts, "a")
    yield hosts
    hosts.discard()


def start_alone(hosts: Members, host: str, *, node: str = "", secret: str = SECRET) -> None:
    alone = Members([], hosts.directory / host if node else hosts.directory)
    alone.endpoints = {node or host: hosts.endpoints[host]}
    hosts.clusters[host] = alone.make(node or host, secret=secret)
    hosts.clusters[host].start()


def test_hosts_that_have_formed_separate_clusters_fail_both_commands(hosts: Members, cli: CommandLine) -> None:
    start_alone(hosts, "b")
    a, b = hosts.endpoints.values()
    assert f"b at {b} {STRANGER}" in cli("status", 1)
    assert f"FAIL cluster: b at {b} {STRANGER}" in cli("doctor", 1)
    answer = json.loads(cli(f"status --json --endpoints {b},{a}", 1))
    assert list(answer["members"]) == ["b"]
    assert f"a at {a} {STRANGER}" in answer["problems"][0]
    cli.use(hosts, "b")
    assert f"FAIL cluster: a at {a} {STRANGER}" in cli("doctor", 1)


def test_a_host_of_another_cluster_is_reported_even_if_it_has_a_members_name(hosts: Members, cli: CommandLine) -> None:
    start_alone(hosts, "b", node="a")
    assert f"a at {hosts.endpoints['b']} {STRANGER}" in cli("status", 1)


def test_a_host_with_another_secret_is_reported(hosts: Members, cli: CommandLine) -> None:
    start_alone(hosts, "b", secret=OTHER_SECRET)
    assert f"{hosts.endpoints['b']}, which does not answer as a member" in cli("status", 1)


@pytest.mark.slow
def test_a_new_host_is_reported_until_it_is_added_and_not_after_its_removal(hosts: Members, cli: CommandLine) -> None:
    a, b = hosts.endpoints.values()
    newcomer = hosts.clusters["b"] = hosts.make("b")
    newcomer.start(wait=False)
    until(lambda: "members add" in str(newcomer.stats()["problems"]))
    assert f"b at {b} {STRANGER} yet" in cli("status", 1)
    cli(f"members add b={b}")
    cli("status")
    cli("members remove b")
    assert STRANGER not in cli(f"status --endpoints {a},{b},tcp://former-member.invalid:7400")
