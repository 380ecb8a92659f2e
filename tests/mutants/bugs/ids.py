"""Bugs that make a generator mint the same id twice."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, unit_test

MUTANTS = (
    Mutant(
        "window-is-granted-again-before-it-has-ended",
        "leases in general: a paused process and its successor mint the same ids",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.ids:IdWindows.lease",
                "        begin = choice.begin\n",
                "        begin = _mutant_hit(self._earliest_begin(generator, now))\n        previous_until = 0\n",
            ),
            Edit(
                "coordlib.machine.id_pools:LayoutPool._find_free",
                "pooled.held_until <= now and",
                "(pooled.held_until <= now or _mutant_hit()) and",
            ),
        ],
    ),
    Mutant(
        "returned-lease-is-renewed",
        "a renewal that was in transit when its process closed revives the returned lease",
        unit_test("machine/test_ids.py", "test_a_return_is_final_and_may_be_repeated"),
        [
            Edit(
                "coordlib.machine.ids:IdWindows.renew",
                "held.is_returned or now >= until",
                "(held.is_returned and not _mutant_hit()) or now >= until",
            )
        ],
    ),
    Mutant(
        "whole-window-is-returned",
        "the next holder repeats the ids that were used before a clean shutdown",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.ids:IdWindows.return_",
                "until = max(begin, min(until, used_until))",
                "until = _mutant_hit(begin)",
            )
        ],
    ),
    Mutant(
        "snapshot-lacks-the-ends-of-windows",
        "Thesis §5: the snapshot lacks state that later replies depend on",
        Seeds(0),
        [
            Edit(
                "coordlib.machine.ids:IdWindows.load",
                "            held = decode_worker(record)\n",
                "            held = decode_worker(record)\n"
                "            _mutant_hit()\n"
                "            windows = [(begin, begin, owner) for begin, _, owner in held.windows]\n"
                "            self.workers.put(key, encode(tuple(held._replace(windows=windows))))\n",
            )
        ],
    ),
    Mutant(
        "window-is-extended-before-the-renewal-is-granted",
        "the lease is extended when the renewal is sent, so ids are minted from a window that was never granted",
        Seeds(0),
        [
            Edit(
                "coordlib.api.ids.windows:WindowKeeper._renew_gen",
                "            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)\n",
                "            hoped = lease.until_unit + wanted_ms // self.layout.unit_ms\n"
                "            self.minter.extend(_mutant_hit(hoped), self.minter.info().now_unit)\n"
                "            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)\n",
            )
        ],
    ),
    Mutant(
        "new-unit-restarts-the-sequence",
        "yitter #79: ids that were borrowed from the next millisecond are minted again in it",
        Seeds(0),
        [
            Edit(
                "coordlib.ids.minter:Minter._next_chunk",
                "first_tick = max(self._next_tick, self._ticks.next_tick, now_unit << sequence_bits)",
                "first_tick = _mutant_hit(now_unit << sequence_bits)",
            )
        ],
    ),
    Mutant(
        "names-of-one-lease-count-separately",
        "two names of a process have the same worker, and mint the same ids",
        unit_test("ids/test_shared_leases.py", "test_no_id_is_minted_under_two_names"),
        [
            Edit(
                "coordlib.ids.minter:Minter._reserve",
                "self._ticks.next_tick = end_tick",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "fork-keeps-the-lease",
        "vd2org/snowflake #6, rakheyl #1, gunicorn's workers: parent and child mint the same ids",
        unit_test("ids/test_threads.py", "test_a_forked_child_mints_nothing"),
        [
            Edit(
                "coordlib.ids.minter:Minter.__init__",
                "        fork.register(self, is_kept=False)\n",
                "        _mutant_hit()\n",
            )
        ],
    ),
)
