"""
Decides with which code and settings the member of a host runs.

Several versions can be in use on a host at once, for example during a deployment. The member runs with the one that
`choose_version` chooses.
"""

from __future__ import annotations

import contextlib
import glob
import hashlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import cache, cached_property
from pathlib import Path
from typing import Final

from coordlib import system
from coordlib.config.model import MemberSettings
from coordlib.wire.keys import ClusterKeys

__all__ = ["RELEASE_OFFSET_MS", "MemberVersion", "choose_version"]

RELEASE_OFFSET_MS: Final = 1 << 48
"""
What this release adds to `made_ms`, so that its processes count as newer than any of an earlier release.

Otherwise, a job that still has the earlier release would take the member over, and stop it at a command that it does
not know. A release that sends new commands unasked must add more.
"""

# These settings affect only clients, so they are no part of a `MemberVersion`.
_CLIENT_ONLY_SETTINGS: Final = ("session_ttl_ms", "request_timeout_ms", "start_timeout_ms", "transaction_timeout_ms")


@dataclass(frozen=True)
class MemberVersion:
    """
    A fingerprint of the code, settings and secrets that a cluster object expects this host's member to run with.

    Cluster objects with equal versions can share a member. Only the first three attributes count for equality.

    Attributes:
        digests: Hashes of the code, of the process's network, and of each setting that affects the member.
        key_ids: The public ids of the secrets.
        is_pinned: True if the version belongs to `coordlib serve`, whose member is never replaced by a cluster object.
        made_ms: When the first cluster object with this version was created, on the host's monotonic clock, plus
            `RELEASE_OFFSET_MS`.
        has_failed: True if a member failed to start with this version, and none has started with it since.
        claim: Matters only if containers with separate networks share the directory. The higher it is, the more likely
            the other members are to reach a member in this version's container. See `MemberDirectory.version_for`.
    """

    digests: dict[str, str]
    key_ids: list[str]
    is_pinned: bool = False
    made_ms: int = field(default=0, compare=False)
    has_failed: bool = field(default=False, compare=False)
    claim: int = field(default=0, compare=False)

    @classmethod
    def of(cls, settings: MemberSettings, made_ms: int, *, is_pinned: bool = False) -> MemberVersion:
        """Return the version of this process's code with `settings`. Its `claim` is left at 0."""
        values = asdict(settings)
        values.update(values.pop("timing"))
        values.update(values.pop("tuning"))
        values["code"] = _code_digest()
        values["network"] = system.identify_network()
        # The secrets are represented by `key_ids` instead. The two flags differ from one start to the next, and the two
        # paths only say where this directory is.
        for name in ("secrets", "is_restart", "is_lent", "data_dir", "runtime_dir", *_CLIENT_ONLY_SETTINGS):
            del values[name]
        keys = ClusterKeys.from_secrets(settings.secrets, settings.cluster)
        key_ids = [key_id.hex() for key_id in keys.epoch_ids]
        keys.wipe()
        digests = {name: _digest(value) for name, value in values.items()}
        return cls(digests, key_ids, is_pinned, made_ms)

    @cached_property
    def name(self) -> str:
        """The name that identifies this version in the member's directory. Equal versions have the same name."""
        return _digest([self.digests, self.key_ids, self.is_pinned])

    def shares_network(self, other: MemberVersion) -> bool:
        return self.digests.get("network") == other.digests.get("network")

    def differences(self, other: MemberVersion) -> str:
        """Return a comma-separated list of the settings in which the two versions differ, or "" if there are none."""
        # A setting that only one of them has is part of the difference in their code.
        names = {name for name, digest in self.digests.items() if other.digests.get(name, digest) != digest}
        if self.key_ids != other.key_ids:
            names.add("secret")
        return ", ".join(sorted(names))


def choose_version(attached: Sequence[MemberVersion]) -> MemberVersion | None:
    """
    Choose which of the versions requested by this host's cluster objects the member should run with.

    Only the versions with the highest `claim` are considered. Among them, the pinned version of `coordlib serve` wins,
    and otherwise the newest one does. Return None if `attached` is empty.

    A version is skipped if it shares no secret with an older one, because its secret may be wrong and the member would
    then lock out the older cluster objects. A version that has failed to start is chosen only if there is no
    alternative.
    """
    if not attached:
        return None
    highest_claim = max(version.claim for version in attached)
    eligible = [version for version in attached if version.claim == highest_claim]
    usable = [version for version in eligible if not version.has_failed] or eligible
    oldest_first = sorted(usable, key=lambda version: (version.made_ms, version.name))
    newest = None
    for index, version in enumerate(oldest_first):
        if version.is_pinned:
            return version
        if all(_share_a_secret(version, older) for older in oldest_first[:index]):
            newest = version
    return newest


def _share_a_secret(version: MemberVersion, other: MemberVersion) -> bool:
    return not set(version.key_ids).isdisjoint(other.key_ids)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


@cache
def _code_digest() -> str:
    """
    Return a hash of coordlib's installed source files.

    A forked child inherits the cached value along with the code.
    """
    digest = hashlib.sha256()
    package_root = Path(__file__).parents[2]
    # `Path.rglob` would import `glob` on the supervisor's thread, and a fork could then copy it half-loaded.
    for name in sorted(glob.glob("**/*.py", root_dir=package_root, recursive=True)):
        with contextlib.suppress(FileNotFoundError):  # the package is being reinstalled
            digest.update((package_root / name).read_bytes())
    return digest.hexdigest()
