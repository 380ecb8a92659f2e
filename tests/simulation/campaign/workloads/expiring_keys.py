"""A workload for keys that expire after a TTL, and for ephemeral keys, which expire with their writer's session."""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib.api.base import ABSENT, NOT_GIVEN
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.maps.base import _MapBase
from coordlib.api.maps.expiry import KeyExpiry
from coordlib.errors import UsageError
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.checks.key_expiry import KeyExpiryChecker

__all__ = ["TTLS_MS", "ExpiringKeys"]

MAP: Final = "leases"
TTLS_MS: Final = (100, 1000, 5000, 20_000)
ATTEMPTS_MAX: Final = 60  # the final read polls once a second, at most this many times


class _ExpiringKey(NamedTuple):
    key: str
    worker: Worker
    expiry: KeyExpiry


class ExpiringKeys(Service):
    """
    Checks that keys expire on time.

    By the end of the run, every key with a TTL must be gone. So must every ephemeral key whose writer has exited, even
    if its value has been changed: a change must either keep the key's lifetime or be refused.
    """

    name = "expiring_keys"
    weight = 0.5

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._leases: list[_ExpiringKey] = []
        self._overdue: dict[str, _ExpiringKey] = {}
        self._changed: set[str] = set()
        self._ttls = KeyExpiryChecker(env.world)

    def check(self) -> None:
        self._ttls.check()

    def begin(self, worker: Worker) -> None:
        stream = worker.stream(self.env, self.name)
        if self._leases and stream.random() < 0.5:
            lease = stream.choice(self._leases[-20:])
            if lease.expiry.ttl_ms is None and stream.random() < 0.7:  # the model of the maps follows only these keys
                self._change(worker, lease.key, stream)
            else:
                self._check_history(worker, lease)
            return
        is_ephemeral = stream.random() < 0.5
        ttl_ms = stream.choice(TTLS_MS) if not is_ephemeral or stream.random() < 0.3 else None
        lease = _ExpiringKey(f"lease-{len(self._leases)}", worker, KeyExpiry(ttl_ms, is_ephemeral))
        self._leases.append(lease)
        if ttl_ms is not None and not is_ephemeral:
            self._ttls.writing(MAP, lease.key, ttl_ms)
        ttl = None if ttl_ms is None else ttl_ms / 1000
        operation = self.env.map(MAP, worker, stream)._put_gen(lease.key, 1, ttl=ttl, ephemeral=is_ephemeral)
        self.env.begin(worker, self.name, f"put of {lease.key}", operation, lambda _: None)

    def _change(self, worker: Worker, key: str, stream: RandomStream) -> None:
        env = self.env
        way = stream.choice(("keep", "unstated", "transaction"))
        self._changed.add(key)

        def change_gen() -> OpGen[None]:
            buffer = WriteBuffer(worker.process, is_read_only=False) if way == "transaction" else None
            leases = _MapBase(worker.process, MAP, within=buffer)
            try:
                is_changed = yield from leases._compare_and_set_gen(
                    key, 1, 1, ttl="keep" if way == "keep" else NOT_GIVEN
                )
            except UsageError:
                if way == "keep":
                    raise
                env.marks.hit("change_of_expiring_key_refused")
                return
            if is_changed and way != "keep":
                env.fail("expiring_keys", f"the ephemeral key {key} was changed without a ttl ({way})")

        env.begin(worker, self.name, f"change of {key} ({way})", change_gen(), lambda _: None)

    def _check_history(self, worker: Worker, lease: _ExpiringKey) -> None:
        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE or len(task.result) != 2 or lease.key in self._changed:
                return
            self.env.marks.hit("key_expired")
            if task.result[0].value is not ABSENT:
                self.env.fail("expiring_keys", f"{lease.key} was written twice: {task.result}")

        operation = self.env.map(MAP, worker)._history_gen(lease.key, None)
        self.env.begin(worker, self.name, f"history of {lease.key}", operation, ended)

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        leases = {lease.key: lease for lease in self._leases}
        for _ in range(ATTEMPTS_MAX):
            keys = yield from self.env.map(MAP, worker)._keys_gen()
            self._overdue = {
                key: lease for key in keys if (lease := leases[key]).expiry.ttl_ms is not None or lease.worker.is_ended
            }
            if not self._overdue:
                break
            yield Pause(1.0)

    def judge(self) -> None:
        if self._overdue:
            self.env.fail("expiring_keys", f"these keys never expired: {self._overdue}")
