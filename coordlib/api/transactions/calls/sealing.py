"""
The keys for the header and the vote that carry a transaction over HTTP. `exports` and `callees.joining` use them.

Headers and votes are *sealed*, which means signed with a key derived from the cluster's secret, but not encrypted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordlib.api.base import Node
from coordlib.errors import (
    AuthenticationError,
)
from coordlib.operations.request import OpGen
from coordlib.txn.exports import CalleeVote, unseal
from coordlib.wire.keys import ClusterKeys

__all__ = ["SealingKeys", "read_vote"]


class SealingKeys:
    """
    The keys for signing headers and votes. `node.component(SealingKeys)` creates one for each cluster object.

    Attributes:
        all: One key for each configured secret. There are several while the secret is being rotated.
    """

    def __init__(self, node: Node) -> None:
        settings = node.observer_settings
        assert settings is not None
        keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster, is_client=True)
        self.all = [epoch.export_mac for epoch in keys.epochs if epoch.export_mac is not None]
        keys.wipe()
        if keys.read_only_claims is not None:  # this process only has a read-only key
            raise keys.read_only_claims.denial("exporting or joining a transaction")

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing. The cluster object calls this method on each of its components."""


def read_vote(node: Node, sealed_vote: str, sealed_header: str) -> CalleeVote | None:
    """Decode a vote. Return None if it is not authentic or does not answer `sealed_header`."""
    try:
        return CalleeVote(*unseal(node.component(SealingKeys).all, CalleeVote, sealed_vote, sealed_header))
    except AuthenticationError:
        return None
