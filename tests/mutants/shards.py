"""Defects of clusters with shards."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace
from tests.simulation.campaign.plan import SHARDED_EVERY

__all__ = ["MUTANTS"]

_API = ("tests/contract/test_shards.py",)
_OPERATING = ("tests/cli/test_shards.py",)

_DEFECTS = (
    Mutant(
        "first-request-goes-to-shard-0",
        "a new client does not know the number of shards yet, so its write lands where nobody looks",
        (replace("coordlib.api.core.routing:routed", "yield from count_gen(node, step)", "_mutant_hit(2)"),),
        tests=_API,
    ),
    Mutant(
        "one-step-with-two-tags",
        "a transaction writes a map on the shard of another one",
        (replace("coordlib.api.core.routing:together", "node.tag == other.tag", "_mutant_hit()"),),
        tests=_API,
    ),
    Mutant(
        "recovery-believes-shard-0",
        "a database rolls back what another shard has committed",
        (
            replace(
                "coordlib.api.transactions.decisions:_AllShards.send",
                "self.root.shards,",
                "_mutant_hit(self.root.shards[:1]),",
            ),
        ),
        tests=_API,
    ),
    Mutant(
        "abort-in-one-shard-counts",
        "the deciding shard has not heard of the abort, and still commits",
        (replace("coordlib.api.transactions.decisions:_weight", "else 0", "else _mutant_hit(3)"),),
        tests=_API,
        unseen="a decision rarely arrives between the aborts of two shards",
    ),
    Mutant(
        "position-forgets-the-other-shards",
        "a subscriber that goes on after an event gets those of other shards again",
        (
            replace(
                "coordlib.api.streams.subscriptions:_SubscriptionBase._show",
                "self._feed.others",
                "_mutant_hit(0)",
            ),
        ),
        tests=_API,
    ),
    Mutant(
        "member-serves-a-client-of-another-shard",
        "a client of an older version writes all names to shard 0",
        (
            replace(
                "coordlib.node.member.kernel:MemberKernel.client_messages",
                "group != self.out.group",
                "group != self.out.group and _mutant_hit(False)",
            ),
        ),
    ),
    Mutant(
        "one-member-leads-all-shards",
        "the work of all leaders is on one machine",
        (replace("coordlib.node.member.leadership:succession", "divmod(shard,", "divmod(_mutant_hit(0),"),),
        tests=("tests/unit/node/test_leadership.py",),
    ),
    Mutant(
        "one-member-inherits-all-shards",
        "after a failure the leaders are no longer spread",
        (
            replace(
                "coordlib.node.member.leadership:succession",
                "_rotated(others, turn)",
                "_mutant_hit(sorted(others))",
            ),
        ),
        tests=("tests/unit/node/test_leadership.py",),
    ),
    Mutant(
        "members-change-in-shard-0-only",
        "the other shards go on counting a removed member",
        (
            replace(
                "coordlib.api.admin.members:_MembersBase._request_gen",
                "enumerate(bodies)",
                "enumerate(_mutant_hit(bodies[:1]))",
            ),
        ),
        tests=_OPERATING,
        unseen="seeds with shards change no members",
    ),
)

MUTANTS = tuple(one._replace(seeds=(SHARDED_EVERY // 2, SHARDED_EVERY)) for one in _DEFECTS)
