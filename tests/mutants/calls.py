"""Defects of calls between applications: routing, duplicates, and reported failures."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_CALLS = "coordlib.node.common.calls:Calls."
_TESTS = ("tests/unit/node/test_calls.py",)

MUTANTS = (
    Mutant(
        "reply-reaches-another-call",
        "HTTP pipelining, redis-py #2624: replies are matched by their order instead of their number",
        (
            replace(
                _CALLS + "_replied",
                "        pending = self._pending.get(id)\n",
                "        others = [n for n, one in self._pending.items() if one.via == source and n != id]\n"
                "        if id in self._pending and others and _mutant_hit():\n"
                "            id = others[0]\n"
                "        pending = self._pending.get(id)\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "duplicate-call-is-delivered-twice",
        "at-least-once delivery: a message that the network duplicates executes twice",
        (
            replace(
                "coordlib.node.common.calls:_Numbered._is_new",
                "        if call_id <= self._newest_from.get(source, 0):\n",
                "        if call_id < self._newest_from.get(source, 0) + _mutant_hit(0):\n",
            ),
        ),
        tests=_TESTS,
        unseen="services in a transaction recognize a repeated call by its sequence number",
    ),
    Mutant(
        "lost-call-is-sent-again-on-another-route",
        "retries below the application: a call that may have arrived is sent again over another connection",
        (
            replace(
                _CALLS + "source_gone",
                "            self._lost(self._pending.pop(id).call)\n",
                "            self._try_ways(_mutant_hit(self._pending.pop(id)), 0)\n",
            ),
        ),
        tests=_TESTS,
        unseen="services in a transaction recognize a repeated call by its sequence number",
    ),
    Mutant(
        "call-for-an-earlier-session-is-delivered",
        "a restarted process gets calls that rely on the memory of its previous run",
        (
            replace(
                _CALLS + "receive",
                "        if target and target == self.session and self.is_serving:\n",
                "        if target and self.is_serving and _mutant_hit():\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "service-of-a-dead-host-stays-in-the-registry",
        "service registries without sessions: callers find a process that no longer exists",
        (
            replace(
                "coordlib.machine.services:Services.end_sessions",
                "            for service in sorted(self._by_session.get(session, ())):\n",
                "            for service in sorted(_mutant_hit(self._by_session.get(session, ())))[:0]:\n",
            ),
        ),
        tests=("tests/unit/machine/test_services.py",),
    ),
    Mutant(
        "reply-goes-to-the-latest-caller",
        "proxies that remember one caller for each connection: replies reach the wrong caller",
        (
            replace(
                "coordlib.node.common.calls:CallRouter._replied",
                "            self._out.send_to(forward.asker, reply._replace(call_id=forward.asked_id))\n",
                "            last = max(self._forwards.values(), key=lambda one: one.asked_id, default=forward)\n"
                "            self._out.send_to(_mutant_hit(last).asker, reply._replace(call_id=last.asked_id))\n",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "evicted-client-is-never-attached-again",
        "after as many clients as a member can have, the services of the oldest client cannot be called any more",
        (
            replace(
                "coordlib.node.common.links:Links._receive_on_route",
                "        if not kernel.can_reach(route):\n",
                "        seen = vars(self).setdefault('_seen', set())\n"
                "        if not kernel.can_reach(route) and not (route in seen and _mutant_hit()):\n"
                "            seen.add(route)\n",
            ),
        ),
        tests=("tests/unit/node/test_tuning.py",),
        unseen="no simulated cluster has 20,000 clients",
    ),
)
