"""Tests of membership changes on real members, through `coordlib members` and through the Python API."""

from __future__ import annotations

import asyncio
import json
import shutil

import pytest

import coordlib
import coordlib.types
from tests.support.command_line import CommandLine, Members, free_endpoint
from tests.support.programs import until


@pytest.mark.slow
def test_an_operator_can_replace_add_promote_and_remove_members(cli_members: Members, cli: CommandLine) -> None:
    cli.use(cli_members)

    def members(line: str, code: int = 0) -> dict[str, str]:
        found = json.loads(cli(f"members {line} --json --timeout 15", code))
        return {member["name"]: member["state"] for member in found}

    cli_members.clusters["a"].map("m")["k"] = 1
    cli_members.close("c")
    shutil.rmtree(cli_members.directory / "c")
    with pytest.raises(coordlib.StartError, match="`coordlib members replace c`"):
        cli_members.make("c").start()
    assert members("replace c")["c"] == "joining"
    assert members("wait --wait 0", code=1)["c"] == "joining"
    cli_members.start(["c"])
    assert members("wait") == dict.fromkeys("abc", "voter")

    cli_members.endpoints = {"c": cli_members.endpoints["c"], "d": free_endpoint()}
    assert members(f"add d={cli_members.endpoints['d']} --learner --wait 0")["d"] == "joining"
    cli_members.start(["d"])
    assert members("promote d")["d"] == "voter"
    cli_members.clusters["a"].admin.members.remove("a")
    until(lambda: "removed" in str(cli_members.clusters["a"].stats()["problems"]))
    assert cli_members.clusters["a"].map("m")["k"] == 1  # served by the remaining members
    assert members("remove b") == dict.fromkeys("cd", "voter")
    assert cli_members.clusters["d"].map("m", consistency="sequential")["k"] == 1
    cli("status --timeout 15")  # succeeds although the settings still list a and b
    assert "NAME=ENDPOINT" in cli.refusal("members add e")


def test_the_advice_names_the_new_address_and_a_member_that_other_hosts_cannot_reach(
    solo: Members, cli: CommandLine
) -> None:
    cli.use(solo)
    assert "Other hosts" not in cli(f"members add b={free_endpoint()} --wait 0")
    out = cli("members replace b=tcp://192.0.2.1:7400 --wait 0")
    assert "Start b at tcp://192.0.2.1:7400." in out
    assert f"Other hosts cannot reach solo at {solo.endpoints['solo']}." in out


def test_an_endpoint_without_a_scheme_is_stored_and_compared_as_tcp(solo: Members, cli: CommandLine) -> None:
    cli.use(solo)
    assert "would both listen" in cli.refusal(f"members add b={solo.endpoints['solo'].removeprefix('tcp://')}")
    for action in ("add", "replace"):
        endpoint = free_endpoint()
        assert f"Start b at {endpoint}." in cli(f"members {action} b={endpoint.removeprefix('tcp://')} --wait 0s")


def test_the_async_api_changes_the_members(solo: Members) -> None:

    async def change() -> list[coordlib.types.MemberInfo]:
        endpoint = solo.endpoints["solo"]
        async with coordlib.connect_async(endpoint, cluster="shop", secret=solo.secret) as client:
            # The transport cannot use this endpoint's scheme, which must not crash the existing member.
            await client.admin.members.add("other", "memory://other", timeout=0)
            await client.admin.members.replace("other", endpoint=free_endpoint())
            await client.admin.members.remove("other")
            return await client.admin.members.list()

    assert [coordlib.types.MemberInfo("solo", solo.endpoints["solo"], "voter", True)] == asyncio.run(change())
