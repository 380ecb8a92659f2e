"""Check that a callback that follows a map learns of every removal, even if its watch has to reload."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing
from queue import SimpleQueue
from typing import Any

import pytest

import coordlib
from coordlib import ABSENT
from coordlib.eventual.replica import Replica
from coordlib.node.gossip.horizon import Horizon
from tests.support.clusters import client_of
from tests.support.programs import until

# So many keys that `clear()` discards the history, and that they are listed in several pages.
TOKENS = {f"token/{number:0100}": "ada" for number in range(5000)}
CHUNKS = [dict(list(TOKENS.items())[first : first + 1000]) for first in range(0, len(TOKENS), 1000)]


class Cache(dict[Any, Any]):
    def follow(self, change: coordlib.Change[Any, Any]) -> None:
        if change.value is ABSENT:
            del self[change.key]
        else:
            self[change.key] = change.value


@pytest.mark.parametrize(
    "options",
    [{}, {"since": None}, {"prefix": "token/"}, {"on_reload": lambda: None}],
    ids=["since", "present", "prefix", "on_reload"],
)
@pytest.mark.parametrize("consistency", ["linearizable", "sequential"])
def test_a_reload_reports_the_removal_of_keys_from_before_the_watch(
    cluster: coordlib.Cluster, consistency: Any, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    tokens = cluster.map("tokens", consistency=consistency)
    for chunk in CHUNKS:
        tokens.update(chunk)
    if "prefix" in options:
        tokens["other"] = "not watched"
    cache = Cache(TOKENS)
    with tokens.watch(on_change=cache.follow, **{"since": tokens.revision(), **options}):
        tokens.clear()
        tokens["token/new"] = "bob"
        until(lambda: cache == {"token/new": "bob"})
    assert "the callback failed" not in caplog.text


@pytest.mark.parametrize("has_since", [False, True])
async def test_a_task_cannot_clear_the_map_before_its_watch_has_seen_the_keys(
    cluster: coordlib.AsyncCluster, has_since: bool
) -> None:
    tokens = cluster.map("tokens")
    for chunk in CHUNKS:
        await tokens.update(chunk)
    cache = Cache(TOKENS)
    watch = tokens.watch(since=await tokens.revision() if has_since else None, on_change=cache.follow)
    await tokens.clear()
    await asyncio.to_thread(until, lambda: not cache)
    watch.close()


@pytest.mark.threads_only("its callback blocks")
def test_the_keys_are_those_at_the_starting_revision(cluster: coordlib.Cluster) -> None:
    """The second key is already gone when the watch begins, but its removal is among the changes that are missed."""
    m = cluster.map("m")
    m.update(a=0, b=0)
    cache, since = Cache(m.snapshot()), m.revision()
    for number in range(4):  # more than one page of changes
        m["a"] = bytes([number]) * 100_000
    del m["b"]
    may_continue = threading.Event()

    def on_change(change: coordlib.Change[Any, Any]) -> None:
        may_continue.wait(60)
        cache.follow(change)

    with m.watch(since=since, on_change=on_change):
        m.keep_history(changes=0)
        m["a"] = "last"
        may_continue.set()
        until(lambda: cache == {"a": "last"})


def test_a_start_beyond_the_history_is_refused_unless_no_removal_can_be_lost(cluster: coordlib.Cluster) -> None:
    m, calls = cluster.map("m"), SimpleQueue[Any]()
    m.keep_history(changes=0)
    since = m.put("a", 1)
    m["a"] = 2
    with pytest.raises(coordlib.RevisionCompacted, match="on_reload="), m.watch(since=since, on_change=print):
        pass
    for options in {"since": since, "key": "a"}, {"since": since, "on_reload": lambda: None}, {"since": 0}:
        with m.watch(on_change=calls.put, **options):
            assert calls.get(timeout=60).value == 2
    with m.watch(since=m.revision(), on_change=calls.put):
        del m["a"]
        assert calls.get(timeout=60).value is ABSENT


async def test_a_watch_that_cannot_raise_logs_a_start_beyond_the_history(
    cluster: coordlib.AsyncCluster, caplog: pytest.LogCaptureFixture
) -> None:
    m, changes = cluster.map("m"), asyncio.Queue[Any]()
    await m.keep_history(changes=0)
    since = await m.put("a", 1)
    await m.put("a", 2)
    watch = m.watch(since=since, on_change=changes.put)
    assert (await changes.get()).value == 2
    watch.close()
    assert "cannot be reported" in caplog.text


def test_a_busy_map_without_a_history_can_be_watched(monkeypatch: pytest.MonkeyPatch) -> None:
    """The member forgets its view after each page, as it does when it has too many, or when the leader changes."""
    monkeypatch.setattr("coordlib.machine.cursor.MapCursors.keep", lambda *_: None)
    with coordlib.local() as cluster:
        tokens = cluster.map("tokens")
        tokens.keep_history(changes=0)
        for chunk in CHUNKS:
            tokens.update(chunk)
        cache, has_begun = Cache(TOKENS), threading.Event()

        def write() -> None:
            while not has_begun.is_set():
                tokens["busy"] = 1

        writer = threading.Thread(target=write)
        writer.start()
        until(lambda: "busy" in tokens)
        with tokens.watch(on_change=lambda change: cache.pop(change.key, None) if change.value is ABSENT else None):
            has_begun.set()
            writer.join()
            tokens.clear()
            until(lambda: not cache)


@pytest.mark.slow
def test_a_restarted_watch_of_an_eventual_map_reports_removals_that_the_cluster_has_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def remember_briefly(replica: Replica, memory_ms: int, quorum: Any) -> Horizon:
        replicas.append(replica)
        return Horizon(replica, 2000, quorum)

    replicas: list[Replica] = []
    monkeypatch.setattr("coordlib.node.gossip.member.Horizon", remember_briefly)
    with coordlib.local() as member, closing(client_of(member)) as client:
        flags, copy = (each.map("flags", consistency="eventual") for each in (member, client))
        flags.update(kept=1, removed=1)
        flags.flush()
        cache = Cache(copy.snapshot())
        watch = copy.watch(on_change=cache.follow)
        client.close()
        del flags["removed"]
        flags["kept"] = 2
        flags.flush()
        until(lambda: replicas[0].deleted_bytes == 0)
        client.start()
        with watch:
            until(lambda: cache == {"kept": 2})
