"""Check how control groups are read, in the layouts of hosts and containers that the test machine does not have."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordlib.system import cgroups

MIB = 1 << 20
V2 = "30 25 0:26 {root} {mount} rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate"
V1 = "31 25 0:27 {root} {mount} rw - cgroup cgroup rw,{names}"
MEMBER = "python\0-P\0-m\0coordlib.node\0member a\0"


class FakeSystem:
    """The files in which Linux describes a process's control group."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def write(self, path: str, text: str) -> None:
        file = self._directory / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def mount(self, line: str, group: str, *, root: str = "/", names: str = "") -> None:
        mount = line.format(root=root, mount=self._directory / "cgroup", names=names)
        self.write("proc/self/mountinfo", f"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n{mount}\n")
        self.write("proc/self/cgroup", f"7:pids:/other\n0:{names}:{group}\n")


@pytest.fixture
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeSystem]:
    monkeypatch.setattr(cgroups, "_PROC", tmp_path / "proc")
    cgroups._groups_in.cache_clear()
    yield FakeSystem(tmp_path)
    cgroups._groups_in.cache_clear()


def test_the_lowest_limit_among_a_group_and_its_ancestors_applies(system: FakeSystem) -> None:
    system.mount(V2, "/shop.slice/web.slice/web.service")
    system.write("cgroup/shop.slice/memory.max", f"{200 * MIB}\n")
    system.write("cgroup/shop.slice/web.slice/memory.max", f"{300 * MIB}\n")
    system.write("cgroup/shop.slice/web.slice/web.service/memory.max", "max\n")
    assert cgroups.memory_limit_bytes() == 200 * MIB


@pytest.mark.parametrize(
    ("line", "names", "group", "file"),
    [(V2, "", "/", "memory.max"), (V1, "cpu,memory", "/docker/f00", "memory.limit_in_bytes")],
    ids=["v2", "v1"],
)
def test_a_container_finds_its_limit_at_the_root_of_the_mount(
    system: FakeSystem, line: str, names: str, group: str, file: str
) -> None:
    system.mount(line, group, root=group, names=names)
    system.write(f"cgroup/{file}", f"{128 * MIB}\n")
    assert cgroups.memory_limit_bytes() == 128 * MIB


@pytest.mark.parametrize(("high", "expected"), [(150 * MIB, 150 * MIB), (250 * MIB, 200 * MIB), ("max", 200 * MIB)])
def test_the_threshold_for_throttling_counts_as_a_limit(system: FakeSystem, high: int | str, expected: int) -> None:
    system.mount(V2, "/shop.slice/web.service")
    system.write("cgroup/shop.slice/memory.high", f"{high}\n")
    system.write("cgroup/shop.slice/web.service/memory.max", f"{200 * MIB}\n")
    assert cgroups.memory_limit_bytes() == expected


@pytest.mark.parametrize(
    ("statistics", "expected"),
    [(f"rss 0\nhierarchical_memory_limit {200 * MIB}\n", 200 * MIB), ("rss 0\n", 300 * MIB), ("?\n", 300 * MIB)],
    ids=["reported", "not reported", "unreadable"],
)
def test_a_v1_container_finds_the_limit_of_a_group_that_it_cannot_see(
    system: FakeSystem, statistics: str, expected: int
) -> None:
    system.mount(V1, "/ecs/task/container", root="/ecs/task/container", names="memory")
    system.write("cgroup/memory.limit_in_bytes", f"{300 * MIB}\n")
    system.write("cgroup/memory.stat", statistics)
    assert cgroups.memory_limit_bytes() == expected


def test_the_memory_of_the_machine_applies_without_a_lower_limit(system: FakeSystem) -> None:
    machine_bytes = cgroups.memory_limit_bytes()
    assert machine_bytes > 128 * MIB
    system.mount(V1, "/", names="memory")
    system.write("cgroup/memory.limit_in_bytes", "9223372036854771712\n")
    assert cgroups.memory_limit_bytes() == machine_bytes


@pytest.mark.parametrize(("line", "names"), [(V2, ""), (V1, "name=systemd")], ids=["v2", "v1"])
def test_members_are_alone_only_if_every_process_is_known_to_be_one(system: FakeSystem, line: str, names: str) -> None:
    system.mount(line, "/web.service", names=names)
    assert not cgroups.is_alone_in_service("coordlib.node")  # the list cannot be read
    system.write("cgroup/web.service/cgroup.procs", "10\n11\n")
    system.write("proc/10/cmdline", MEMBER)
    assert not cgroups.is_alone_in_service("coordlib.node")  # the other process is hidden
    system.write("proc/11/cmdline", MEMBER)
    assert cgroups.is_alone_in_service("coordlib.node")
    system.write("cgroup/web.service/workers/cgroup.procs", "12\n")
    system.write("proc/12/cmdline", "python\0-m\0gunicorn\0")
    assert not cgroups.is_alone_in_service("coordlib.node")
