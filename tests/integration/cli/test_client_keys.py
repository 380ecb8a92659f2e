"""Tests of what applications and commands can do with a client key or a read-only key, on real members."""

from __future__ import annotations

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import coordlib
from coordlib import PermissionDenied
from coordlib.node.loop import wall_ms
from coordlib.node.member.driver import MemberDriver
from tests.support.command_line import CommandLine, Members
from tests.support.programs import until


def test_a_host_in_client_mode_shares_the_environment_of_the_members(
    cluster: coordlib.Cluster, cli: CommandLine, tmp_path: Path
) -> None:
    cli.set(node="solo", data_dir=tmp_path / "worker", secret=cli("keys client orders"))
    with pytest.raises(coordlib.ConfigError, match=r"is a client key.*COORDLIB_MODE=client"):
        coordlib.Cluster.from_env()
    cli.set(mode="client")
    with coordlib.Cluster.from_env() as worker, worker.lock("x"):
        assert cluster.lock("x").locked()
    assert "a client of cluster 'shop', because the mode is 'client'" in cli("doctor")
    assert "COORDLIB_MODE" in cli.refusal("serve")
    assert not (tmp_path / "worker").exists()


@pytest.mark.slow
def test_a_client_key_allows_application_calls_but_not_administration(
    cli_members: Members, cli: CommandLine, tmp_path: Path
) -> None:
    cli.use(cli_members)
    with coordlib.connect(secret=cli("keys client orders")) as client:
        with client.lock("x"), client.transaction():
            client.map("m")["k"] = 1
            client.counter("c").add()
        eventual = client.map("e", consistency="eventual")
        eventual["k"] = 2
        eventual.flush()
        assert cli_members.clusters["a"].map("m")["k"] == 1
        forbidden: list[Callable[[], object]] = [
            lambda: client.admin.backup(tmp_path / "backup"),
            client.admin.transfer_leadership,
            lambda: client.admin.members.remove("c"),
        ]
        for attempt in forbidden:
            with pytest.raises(PermissionDenied, match="the client key 'orders' does not allow"):
                attempt()
    assert not (tmp_path / "backup").exists()


def test_a_list_that_is_too_long_is_a_usage_error(cluster: coordlib.Cluster, cli: CommandLine) -> None:
    names = [str(number) for number in range(20_000)]
    with coordlib.connect(secret=cli("keys client orders")) as client:
        with client.lock("x") as grant, pytest.raises(coordlib.UsageError, match="list_length_max"):
            client.map("m").update(dict.fromkeys(names, 1), guard=grant)
        with pytest.raises(coordlib.UsageError, match="list_length_max"):
            next(iter(client.subscribe(after=0, types=names)))
        assert not client.map("m")


@pytest.mark.slow
def test_a_read_only_key_reads_and_watches_without_a_session(
    cli_members: Members, cli: CommandLine, caplog: pytest.LogCaptureFixture
) -> None:
    cli.use(cli_members)
    writer = cli_members.clusters["a"]
    writer.map("m")["k"] = 1
    writer.map("e", consistency="eventual")["k"] = 1
    writer.stream("s").append(("Created", {"n": 1}))
    with coordlib.connect(secret=cli("keys client dashboard --read-only")) as reader:
        assert reader.is_ready()
        assert list(reader.metrics().collect())
        view = reader._node.driver.view
        first_promise_ms = view.valid_until_ms
        until(lambda: view.valid_until_ms > first_promise_ms)  # the reader's keep-alives are being answered
        assert reader.map("m")["k"] == reader.map("m", consistency="sequential")["k"] == 1
        assert len(list(reader.stream("s").read())) == 1
        with reader.transaction():
            assert reader.map("m")["k"] == 1
        with reader.map("m").watch() as watch:
            writer.map("m")["k"] = 2
            assert next(watch).value == 2
        eventual = reader.map("e", consistency="eventual")
        until(lambda: eventual.get("k") == 1)
        writer.map("e", consistency="eventual")["k"] = 2
        until(lambda: eventual["k"] == 2)
        assert "refused a client" not in caplog.text

        with pytest.raises(PermissionDenied, match="'dashboard' does not allow"), reader.transaction():
            reader.map("m")["k"] = 3

        def export() -> None:
            with reader.transaction():
                reader.export_transaction("Reserve")

        forbidden: list[Callable[[], object]] = [
            lambda: reader.map("m").update(k=3),
            lambda: eventual.update(k=3),
            lambda: eventual.pop("k"),
            reader.counter("c").add,
            reader.lock("x").acquire,
            lambda: reader.stream("s").append(("Created", {})),
            lambda: reader.ids("i").mint(),
            export,
            lambda: reader.join_transaction("header", "Reserve"),
        ]
        for attempt in forbidden:
            with pytest.raises(PermissionDenied, match="the read-only key 'dashboard' does not allow"):
                attempt()
        assert reader.map("m")["k"] == eventual["k"] == 2
        assert cli_members.clusters["b"].stats()["sessions"] == 3
    assert "refused a client: the read-only key 'dashboard'" in caplog.text


@pytest.mark.slow
def test_a_read_only_client_does_not_upload_eventual_maps_when_it_switches_members(
    cli_members: Members, cli: CommandLine, caplog: pytest.LogCaptureFixture
) -> None:
    cli.use(cli_members)
    written = cli_members.clusters["a"].map("e", consistency="eventual")
    with coordlib.connect(secret=cli("keys client dashboard --read-only")) as reader:
        eventual = reader.map("e", consistency="eventual")
        driver: Any = reader._node.driver
        for number, name in enumerate("abc"):
            driver._kernel.gossip.preferred = name
            written["k"] = number
            until(lambda: eventual.get("k") == number and driver._kernel.gossip._member == name)  # noqa: B023
    assert "refused a client" not in caplog.text


def test_holders_of_different_keys_and_of_the_secret_share_a_transaction(solo: Members, cli: CommandLine) -> None:
    cli.use(solo)
    with (
        coordlib.connect(secret=cli("keys client orders")) as orders,
        coordlib.connect(secret=cli("keys client stock --expires 1h")) as stock,
    ):
        for caller, callee in ((orders, stock), (orders, solo.clusters["solo"]), (solo.clusters["solo"], stock)):

            def serve(header: str, callee: coordlib.Cluster = callee) -> str:
                with callee.join_transaction(header, "Reserve") as joined:
                    pass
                return joined.vote

            with caller.transaction(), ThreadPoolExecutor(1) as pool:
                caller.counter("calls").add()
                with caller.export_transaction("Reserve") as call:
                    call.receive(pool.submit(serve, call.header).result())
        assert orders.counter("calls").add() == 4


@pytest.mark.slow
def test_commands_accept_a_read_only_key(cluster: coordlib.Cluster, cli: CommandLine, tmp_path: Path) -> None:
    cluster.map("m")["k"] = 1
    cli.set(secret=cli("keys client dashboard --read-only"))
    assert "solo" in cli("status")
    assert "a client of cluster 'shop'" in cli("doctor")
    assert cli("maps get m k") == "1"
    for line in ("locks list", "tx list", "members list", "streams list", "keys status"):
        cli(line)
    for line in ("maps put m k 2", f"backup {tmp_path}/backup", "transfer", "keys client other"):
        assert "the read-only key 'dashboard' does not allow" in cli.refusal(line)
    (tmp_path / "key").write_text(os.environ["COORDLIB_SECRET"])
    assert "needs the cluster secret" in cli.refusal(f"keys rotate --secret-file {tmp_path}/key")
    with pytest.raises(coordlib.ConfigError, match="needs the cluster secret"):
        Members(["other"], tmp_path).make("other", secret=os.environ["COORDLIB_SECRET"])


def test_a_read_only_key_reaches_every_shard(cli: CommandLine, tmp_path: Path) -> None:
    with closing(Members(["solo"], tmp_path, shards=2)) as members:
        members.start(["solo"])
        cli.use(members)
        with coordlib.connect(secret=cli("keys client dashboard --read-only")) as reader:
            for name in "abcdef":
                members.clusters["solo"].map(name)["k"] = name
                assert reader.map(name)["k"] == name
                with pytest.raises(PermissionDenied):
                    reader.map(name).clear()


@pytest.mark.slow
def test_a_connected_client_is_told_that_its_key_has_expired(solo: Members, cli: CommandLine, tmp_path: Path) -> None:
    ahead_ms = 0
    with patch.object(MemberDriver, "wall_clock", staticmethod(lambda: wall_ms() + ahead_ms)):
        solo.close()
        solo.start(["solo"])
        cli.use(solo)
        key = cli("keys client visitor --expires 1h")
        with coordlib.connect(secret=key, request_timeout=0.3) as client:
            ahead_ms = 3_600_000
            until(lambda: "has expired" in str(client.stats()["wire_problems"]))
            with pytest.raises(coordlib.NoQuorum, match="'visitor', which has expired"):
                client.counter("c").add()


@pytest.mark.parametrize("when", ["soon", "90", "6M", "0d", "2020-01-01T00:00Z", "2999-01-01", "99999999999d", ""])
def test_an_unusable_expiry_is_refused(cli: CommandLine, when: str) -> None:
    cli.set(cluster="shop", secret=cli("keys new"))
    assert "--expires" in cli.refusal(f"keys client visitor --expires '{when}'")
    assert cli("keys client visitor --expires 2999-01-01T00:00Z").startswith("coordkey1-")
