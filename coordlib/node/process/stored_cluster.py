"""
Direct access to a cluster's data in etcd, for the command-line tools. `move_in` and `move_out` build on it.

`node.etcd_log.layout` describes the keys. A cluster is *closed* while its `closed` key exists, and no member can run it
then. The value of that key gives the operator the *reason*. The reason also says which command wrote it, so that a
repeated command recognises its own unfinished work.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

from coordlib.config.etcd import EtcdAddress
from coordlib.config.model import check_secrets
from coordlib.errors import UsageError
from coordlib.node.etcd_log.client import EtcdClient
from coordlib.node.etcd_log.keyring import Keyring
from coordlib.node.etcd_log.layout import (
    CLOSED,
    CLUSTER,
    HEAD,
    EtcdGen,
    members_in,
)
from coordlib.node.etcd_log.requests import Compare, DeleteOp, GetOp, PutOp, Txn
from coordlib.wire.keys import ClusterKeys

__all__ = ["StoredCluster"]

REQUEST_SECONDS: Final = 30.0
_CHANGED: Final = "another process has used this cluster in etcd in the meantime. Stop that process and try again"


class StoredCluster:
    """
    Access to a cluster's keys in etcd, for command-line tools that do not run a member. Call `close` when finished.

    The methods raise StartError if etcd fails or the secret is wrong, and UsageError if the operation is not allowed in
    the cluster's current state.
    """

    def __init__(self, url: str, cluster: str, secret: object) -> None:
        self.address = EtcdAddress.parse(url, cluster)
        self.moved_name = f"{cluster} (moved to {self.address})"
        """The name that `move_in` writes to an old data directory, so that no member of `cluster` can start there."""
        self.cluster = cluster
        self.keyring = Keyring(ClusterKeys.from_secrets(check_secrets(secret), cluster), os.urandom)
        self.client = EtcdClient(self.address, timeout_seconds=REQUEST_SECONDS)

    def close(self) -> None:
        self.client.close()

    def read(self, *gets: GetOp) -> dict[bytes, bytes]:
        """Read keys in one transaction, and return the values of those that exist."""
        return dict(self.client.ask(Txn(conditions=(), operations=gets)).items)

    def write_if(self, conditions: Sequence[Compare], *operations: PutOp | DeleteOp) -> None:
        """Perform `operations` in one transaction, or raise UsageError if one of the `conditions` does not hold."""
        reply = self.client.ask(Txn(tuple(conditions), operations))
        if not reply.is_done:  # a condition did not hold
            raise UsageError(_CHANGED)

    def run_archive_steps(self, steps: EtcdGen[bool]) -> None:
        """
        Run the requests that read or write an `Archive`, which is a value too large for one key, such as a snapshot.

        Raise UsageError if another process has changed the cluster in the meantime.
        """
        if not self.client.run(steps):
            raise UsageError(_CHANGED)

    def closed_error(self, reason: bytes) -> UsageError:
        return UsageError(f"this cluster in etcd is closed: {reason.decode(errors='replace')}")

    def exists(self) -> bool:
        """Return True if a cluster has been created under this key prefix in etcd."""
        # `HEAD` reads the keys CLOSED, CLUSTER and LEADER, and the registrations of the running members.
        return CLUSTER in self.read(*HEAD)

    def endpoints(self) -> list[str]:
        """Return the endpoints of the members that are currently running."""
        stored = self.read(*HEAD)
        if CLOSED in stored:
            raise self.closed_error(stored[CLOSED])
        if CLUSTER in stored:
            self.keyring.read(stored[CLUSTER])  # load the keys that decrypt the registrations
        return [member.endpoint for member in members_in(stored, self.keyring).values()]
