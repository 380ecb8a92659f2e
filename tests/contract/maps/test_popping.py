"""Tests that `pop` and `popitem` never remove a value that they cannot return."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass

import pytest

import coordlib

TEXT = coordlib.Codec(str.encode, bytes.decode)
RAW = coordlib.Codec(bytes, bytes)

each_way = pytest.mark.parametrize("take", [lambda m: m.pop("j"), lambda m: m.popitem()], ids=["pop", "popitem"])


@dataclass
class Job:
    number: int


@each_way
@pytest.mark.parametrize(
    "options", [{"value_type": Job}, {"codec": TEXT}, {"value_type": Job, "consistency": "sequential"}]
)
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_an_unreadable_value_is_not_touched(cluster, take, options, is_in_transaction):
    plain = cluster.map("jobs")
    revision = plain.put("j", {"kind": "refund"}, ttl=3600)
    with cluster.transaction() if is_in_transaction else nullcontext(), pytest.raises(coordlib.ValueUnreadable):
        take(cluster.map("jobs", **options))
    assert plain.get_versioned("j").mod_revision == revision


@each_way
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_the_default_codec_leaves_the_value_of_another_codec(cluster, take, is_in_transaction):
    raw = cluster.map("jobs", codec=RAW)
    raw["j"] = b"\xff"
    with cluster.transaction() if is_in_transaction else nullcontext(), pytest.raises(coordlib.ValueUnreadable):
        take(cluster.map("jobs"))
    assert raw == {"j": b"\xff"}


def test_competing_workers_take_each_readable_job_once_and_touch_no_other(cluster):
    jobs = cluster.map("jobs", value_type=Job)
    jobs.update({number: Job(number) for number in range(100)})
    plain = cluster.map("jobs")
    revision = plain.put(100, {"kind": "refund"})

    def work(_worker):
        taken = []
        while len(jobs) > 1:
            with suppress(coordlib.ValueUnreadable):
                taken.append(jobs.popitem()[1].number)
        return taken

    with ThreadPoolExecutor(8) as pool:
        taken = [number for numbers in pool.map(work, range(8)) for number in numbers]
    assert sorted(taken) == list(range(100))
    assert plain.get_versioned(100).mod_revision == revision


def test_popping_a_missing_key_is_only_a_read_in_a_transaction(cluster):
    jobs = cluster.map("jobs", value_type=Job)
    with cluster.transaction(read_only=True):
        assert jobs.pop("j", None) is None
