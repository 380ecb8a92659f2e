"""
Test the documented Kubernetes procedures, including secret rotation, on simulated pods.

Run with `pytest -s` to see how long the slowest write took in each scenario.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.faults.pods import MEMBERS, Pods
from tests.faults.rig.capabilities import NAMESPACES, find
from tests.faults.rig.workspace import Workspace
from tests.support.clusters import SECRET
from tests.support.manifests import EXAMPLES, Workload
from tests.support.platforms import needs_linux
from tests.support.programs import until

pytestmark = [pytest.mark.slow, needs_linux("network namespaces")]
IS_REQUIRED = os.environ.get("REQUIRE_FAULTS") == "1"

WRITER = """
import select, sys, time, coordlib
with coordlib.connect(sys.argv[1] or None, session_ttl=120, request_timeout=float(sys.argv[2])) as cluster:
    with cluster.lock("writer") as grant:
        counter, longest, is_last = cluster.counter("writes"), 0, False
        count = counter.add()
        print("writing", flush=True)
        while not is_last:
            is_last = select.select([sys.stdin], [], [], 0.01)[0]
            begin, count = time.monotonic(), count + 1
            assert counter.add(guard=grant) == count
            longest = max(longest, time.monotonic() - begin)
print(f"{count} writes, the longest took {longest:.2f} s")
"""

APPLICATION = """
import asyncio, contextlib, coordlib, uvicorn
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route, Router

cluster = coordlib.AsyncCluster.from_env()

@contextlib.asynccontextmanager
async def lifespan(app):
    await cluster.start(wait=False)
    yield
    await cluster.close()

async def order(request):
    grant = await cluster.lock("order").acquire()  # released only when the session closes
    while not server.should_exit:
        await asyncio.sleep(0.05)
    return PlainTextResponse(str(await cluster.counter("orders").add(guard=grant)))

app = Router([Route("/order", order), Mount("/", cluster.asgi())], lifespan=lifespan)
server = uvicorn.Server(uvicorn.Config(app, host="0.0.0.0", log_level="warning"))
server.run()
"""


@pytest.fixture
def workspace(tmp_path: Path) -> Iterator[Workspace]:
    with Workspace(tmp_path) as workspace:
        if not IS_REQUIRED and (missing := asyncio.run(find(workspace, [NAMESPACES]))[NAMESPACES]):
            pytest.skip(f"no network namespaces: {missing}")
        yield workspace


@pytest.fixture
def pods(workspace: Workspace) -> Iterator[Pods]:
    with Pods(workspace) as pods:
        yield pods


@contextmanager
def writing(pods: Pods, where: str = "client", endpoint: str = "", timeout: float = 10) -> Iterator[None]:
    """
    Run a client in the background for the duration of the `with` block.

    The client repeatedly takes a lock and increments a counter. Each increment must be applied exactly once.
    """
    writer = pods.run(where, "-c", WRITER, endpoint, str(timeout))
    assert writer.stdout is not None and writer.stdout.readline() == "writing\n"
    yield
    sys.stdout.write(writer.communicate(timeout=60)[0])
    assert writer.returncode == 0


def test_pods_start_one_after_another_and_all_restart_with_new_addresses(pods: Pods) -> None:
    # The first pods start before their peers' names can be resolved.
    for name in MEMBERS:
        assert all(pods.get(earlier, "readyz")[0] == 503 for earlier in pods.running)
        pods.start(name)
    pods.await_probe("readyz", *MEMBERS)
    with writing(pods, timeout=60):
        pods.crash(*MEMBERS)
        # For a moment, the peers' names still resolve to their old addresses.
        pods.start(*MEMBERS)
        pods.await_probe("readyz", *MEMBERS)
    pods.delete(*MEMBERS)  # the last pod must exit cleanly even without a quorum


def test_the_example_manifests_run_three_members_and_a_deployment_of_clients(workspace: Workspace) -> None:
    """The commands, variables, host names, probes and grace periods all come from examples/kubernetes."""
    members, clients = Workload("StatefulSet"), Workload("Deployment")
    secret = {"secret": SECRET}

    with Pods(workspace, [*members.pods, *clients.pods], members.spec["serviceName"]) as pods:

        def start(workload: Workload, *names: str) -> None:
            for name in names:
                variables = workload.environment(name, {"coordlib": secret})
                pods.running[name] = pods.run_container(name, workload.container["command"], variables)
            pods.update_names()

        def await_probes(*names: str) -> None:
            for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
                probe = members.container[kind]["httpGet"]
                pods.await_probe(probe["path"].removeprefix("/"), *names, port=probe["port"])

        shutil.copy(EXAMPLES / "worker.py", pods.directory)
        secret["client-key"] = pods.run("client", "-m", "coordlib", "keys", "client", "worker").communicate()[0].strip()
        start(clients, *clients.pods)  # before the members' names can be resolved
        start(members, *members.pods)
        await_probes(*members.pods)
        outputs = [output for name in clients.pods if (output := pods.running[name].stdout)]
        turns = [int(output.readline()) for output in outputs]
        pods.delete(members.pods[0], grace_seconds=members.grace_seconds)
        start(members, members.pods[0])
        await_probes(members.pods[0])
        pods.delete(*clients.pods, grace_seconds=clients.grace_seconds)
        turns += [int(line) for output in outputs for line in output]
        assert sorted(turns) == list(range(1, len(turns) + 1))
        pods.delete(*members.pods, grace_seconds=members.grace_seconds)
        assert all((pods.directory / name / "coordlib/identity").exists() for name in members.pods)


def test_the_leading_pod_drains_within_the_grace_period(pods: Pods) -> None:
    """
    The leader's pod is deleted while it serves an HTTP request that holds a lock.

    The request must still be able to write, and the lock must be released without waiting for the session to expire.
    """
    pods.settings["SESSION_TTL"] = "120"
    pods.start(*MEMBERS, program=("-c", APPLICATION))
    pods.await_probe("readyz", *MEMBERS)
    with writing(pods), ThreadPoolExecutor() as pool:
        other, _, leader = sorted(MEMBERS, key=pods.is_leader)
        request = pool.submit(pods.get, leader, "order")
        until(lambda: 'kind="locks"} 2' in pods.get(other, "metrics")[1])
        pods.delete(leader)
        assert request.result() == (200, "1")
        until(lambda: 'kind="locks"} 1' in pods.get(other, "metrics")[1])


def test_two_rolling_updates_change_the_secret_under_load(pods: Pods) -> None:
    """Rotating the cluster's secret must not interrupt clients that are already running."""
    pods.start(*MEMBERS)
    pods.await_probe("readyz", *MEMBERS)
    for step in (["rotate"], ["rotate", "--finish"]):
        # The client starts before this step, so it has to keep writing with the secrets that it already has.
        with writing(pods):
            assert pods.run("client", "-m", "coordlib.cli", "keys", *step).wait(60) == 0
            for name in reversed(MEMBERS):
                pods.delete(name)
                pods.start(name)
                pods.await_health(name)
    status = pods.run("client", "-m", "coordlib.cli", "keys", "status")
    assert "only this secret" in status.communicate(timeout=60)[0]


def test_members_and_clients_use_published_ports(pods: Pods) -> None:
    """
    The cluster must work behind `docker run --publish`, even though that makes some addresses unreachable.

    A member cannot reach its own published port. A client outside the cluster's network knows one follower's address,
    and cannot resolve the names of the other members.
    """
    for name in MEMBERS:
        asyncio.run(pods.network.publish(name, 17400))
    pods.settings["MEMBERS"] = pods.settings["MEMBERS"].replace(":7400", ":17400")
    pods.start(*MEMBERS)
    pods.await_probe("readyz", *MEMBERS)
    follower, _, leader = sorted(MEMBERS, key=pods.is_leader)
    pods.await_health(follower)
    doctor = pods.run(follower, "-m", "coordlib.cli", "doctor")
    report = doctor.communicate(timeout=60)[0]
    assert doctor.returncode == 0, report
    with writing(pods, "outside", f"tcp://{pods.network.address(follower)}:17400"):
        pods.delete(leader)


def test_the_recipes_for_a_backup_a_lost_volume_and_a_restore_work(pods: Pods) -> None:
    def output(line: str) -> str:
        command = pods.run("client", "-m", "coordlib", *line.split())
        text = command.communicate(timeout=60)[0]
        assert command.returncode == 0, text
        return text.strip()

    pods.start(*MEMBERS)
    pods.await_probe("readyz", *MEMBERS)
    output("maps put stock apples 3")
    with open(pods.directory / "FILE", "wb") as file:  # the name in the recipe for a restore
        assert pods.run("shop-0", "-m", "coordlib", "backup", "-", stdout=file).wait(120) == 0
    output("maps put stock apples 4")
    pods.crash("shop-2")
    for recipe, apples in (("Replace a lost volume", "4"), ("Restore a StatefulSet", "3")):
        pods.follow_recipe(recipe)
        pods.await_probe("readyz", *MEMBERS)
        assert output("maps get stock apples") == apples
        assert [member["state"] for member in json.loads(output("members list --json"))] == ["voter"] * 3
