"""Keys with a ttl, and ephemeral keys: they expire after some time, or with the process that has put them."""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib.api.base import ABSENT
from coordlib.api.maps.backends import KeyExpiry
from coordlib.operations.request import OpGen, Pause
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker
from tests.simulation.checks.key_expiry import Ttls

__all__ = ["TTLS_MS", "ExpiringKeys"]

MAP: Final = "leases"
TTLS_MS: Final = (100, 1000, 5000, 20_000)
ATTEMPTS_MAX: Final = 60  # at the end, a second each


class _Lease(NamedTuple):
    key: str
    worker: Worker
    expiry: KeyExpiry


class ExpiringKeys(Service):
    """
    Checked: keys end on time (`Ttls`). In the end there is none whose time is over or whose process has ended.
    """

    name = "expiring_keys"
    weight = 0.5

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._leases: list[_Lease] = []
        self._left: dict[str, _Lease] = {}
        self._ttls = Ttls(site.world)

    def check(self) -> None:
        self._ttls.check()

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.site, self.name)
        if self._leases and stream.random() < 0.5:
            self._look(worker, stream.choice(self._leases[-20:]))
            return
        is_ephemeral = stream.random() < 0.5
        ttl_ms = stream.choice(TTLS_MS) if not is_ephemeral or stream.random() < 0.3 else None
        lease = _Lease(f"lease-{len(self._leases)}", worker, KeyExpiry(ttl_ms, is_ephemeral))
        self._leases.append(lease)
        if ttl_ms is not None and not is_ephemeral:
            self._ttls.writing(MAP, lease.key, ttl_ms)
        ttl = None if ttl_ms is None else ttl_ms / 1000
        operation = self.site.map(MAP, worker, stream)._put_gen(lease.key, 1, None, ttl, is_ephemeral)
        self.site.begin(worker, self.name, f"put of {lease.key}", operation, lambda _: None)

    def _look(self, worker: Worker, lease: _Lease) -> None:
        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE or len(task.result) != 2:
                return
            self.site.marks.hit("lease_over")
            if task.result[0].value is not ABSENT:
                self.site.broken("expiring_keys", f"{lease.key} was written twice: {task.result}")

        operation = self.site.map(MAP, worker)._history_gen(lease.key, None)
        self.site.begin(worker, self.name, f"history of {lease.key}", operation, ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        leases = {lease.key: lease for lease in self._leases}
        for _ in range(ATTEMPTS_MAX):
            keys = yield from self.site.map(MAP, worker)._keys_gen()
            self._left = {
                key: lease for key in keys if (lease := leases[key]).expiry.ttl_ms is not None or lease.worker.is_ended
            }
            if not self._left:
                break
            yield Pause(1.0)

    def judge(self) -> None:
        if self._left:
            self.site.broken("expiring_keys", f"these keys do not end: {self._left}")
