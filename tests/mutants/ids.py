"""Defects of ids: leases of workers, their time windows, and the sequence of ids."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_GRANTS = "coordlib.machine.ids:IdWindows."
_API = "coordlib.api.ids:_IdsBase."
_MINTER = "coordlib.ids.minter:Minter."
_BEGIN = "begin = max(now, ended, wanted.unit_at(self.floor_ms))"

MUTANTS = (
    Mutant(
        "window-is-granted-again-before-it-has-ended",
        "leases in general: a paused process and its successor mint the same ids",
        (
            replace(
                _GRANTS + "lease", _BEGIN, "begin = _mutant_hit(max(now, wanted.unit_at(self.floor_ms)))"
            ),
            replace(_GRANTS + "_choose", "first[0] <= now:", "(first[0] <= now or _mutant_hit()):"),
        ),
    ),
    Mutant(
        "worker-is-chosen-although-it-is-leased",
        "Leaf, uid-generator: a worker number is given to another process while its holder is only slow",
        (replace(_GRANTS + "_choose", "first[0] <= now:", "(first[0] <= now or _mutant_hit()):"),),
    ),
    Mutant(
        "next-window-begins-at-the-time-of-the-log",
        "hazelcast #17975: after the clock was set back, used times are granted again",
        (replace(_GRANTS + "lease", _BEGIN, "begin = _mutant_hit(max(now, wanted.unit_at(self.floor_ms)))"),),
    ),
    Mutant(
        "lapsed-lease-is-renewed",
        "etcd #9888 and others: an expired lease becomes valid again",
        (
            replace(
                _GRANTS + "renew",
                "held.is_returned or now >= until:",
                "held.is_returned or (now >= until and not _mutant_hit()):",
            ),
        ),
    ),
    Mutant(
        "returned-lease-is-renewed",
        "a renewal that was in transit when its process closed revives the returned lease",
        (
            replace(
                _GRANTS + "renew",
                "held.is_returned or now >= until:",
                "(held.is_returned and not _mutant_hit()) or now >= until:",
            ),
        ),
        tests=("tests/unit/machine/test_ids.py",),
        unseen="a renewal and a later return arrive in order, except during a change of leader",
    ),
    Mutant(
        "lease-of-another-process-is-renewed",
        "Redlock without a value: the former holder extends the lease of the present one",
        (
            replace(
                _GRANTS + "_held",
                "held.lease != lease or",
                "(held.lease != lease and not _mutant_hit()) or",
            ),
        ),
    ),
    Mutant(
        "renewal-cuts-the-window-short",
        "a late reply shortens a window that was already promised",
        (
            replace(
                _GRANTS + "renew",
                "until = max(until, min(now + layout.window(window_ms), layout.units))",
                "until = _mutant_hit(min(now + layout.window(window_ms), layout.units))",
            ),
        ),
    ),
    Mutant(
        "renewal-ignores-the-offset-of-its-lease",
        "a lease that starts after the log's time holds its worker for ever",
        (replace(_GRANTS + "renew", " + held.offset", " + _mutant_hit(0)"),),
        tests=("tests/unit/machine/test_ids.py",),
    ),
    Mutant(
        "whole-window-is-returned",
        "the next holder mints the ids again that were used before a clean shutdown",
        (
            replace(
                _GRANTS + "return_",
                "until = max(begin, min(until, used_until))",
                "until = _mutant_hit(begin)",
            ),
        ),
    ),
    Mutant(
        "returned-worker-stays-taken",
        "pre-fork servers: every restart of a process uses up a worker number",
        (
            replace(
                _GRANTS + "return_",
                "self._put(generator, key, worker, held._replace(is_returned=True))",
                "self.workers.put(key, encode(tuple(held._replace(is_returned=_mutant_hit()))))",
            ),
        ),
    ),
    Mutant(
        "snapshot-lacks-the-ends-of-windows",
        "Thesis §5: the snapshot lacks state that later replies depend on",
        (
            replace(
                _GRANTS + "load",
                "            held = _decoded(record)\n",
                "            held = _decoded(record)\n            _mutant_hit()\n"
                "            windows = [(begin, begin, owner) for begin, _, owner in held.windows]\n"
                "            self.workers.put(key, encode(tuple(held._replace(windows=windows))))\n",
            ),
        ),
    ),
    Mutant(
        "restored-index-marks-all-workers-free",
        "an index that is not rebuilt after a restore lets one member decide differently",
        (
            replace(
                _GRANTS + "load",
                "0 if held.lease <= self.fence else held.free_at",
                "_mutant_hit(0)",
            ),
        ),
    ),
    Mutant(
        "snapshot-lacks-the-floor",
        "the skip after a restore from a backup is forgotten at the next restart",
        (
            replace(
                "coordlib.machine.machine:_Restore.load",
                "                setattr(self._kind, field, values[field])\n",
                "                if field != 'floor_ms' or not _mutant_hit():\n"
                "                    setattr(self._kind, field, values[field])\n",
            ),
        ),
        tests=("tests/unit/machine",),
    ),
    Mutant(
        "skip-after-a-restore-is-ignored",
        "windows that the lost part of the log granted are granted again",
        (
            replace(
                _GRANTS + "skip",
                "is_raised = floor_ms > self.floor_ms\n",
                "is_raised = floor_ms > self.floor_ms and not _mutant_hit()\n",
            ),
        ),
        tests=("tests/unit/machine/test_ids.py",),
    ),
    Mutant(
        "skip-ends-no-lease",
        "a lease of the lost history has the number of a new one, and is renewed",
        (
            replace(
                _GRANTS + "skip",
                "self.last_lease = self.fence = max(",
                "self.last_lease = _mutant_hit(max)(",
            ),
        ),
        tests=("tests/unit/machine/test_ids.py",),
    ),
    Mutant(
        "window-ends-one-unit-too-late",
        "off by one: the last unit belongs to the next holder of the worker",
        (
            replace(
                _MINTER + "_check_unit",
                "if unit >= until:",
                "if unit > until + _mutant_hit(0):",
            ),
        ),
    ),
    Mutant(
        "window-is-extended-before-the-renewal-is-granted",
        "leases that are extended by the request instead of the reply: ids are minted without a right to them",
        (
            replace(
                _API + "_renew_gen",
                "            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)\n",
                "            hoped = lease.until_unit + wanted_ms // self.layout.unit_ms\n"
                "            self._minter.extend(_mutant_hit(hoped), self._minter.info().now_unit)\n"
                "            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)\n",
            ),
        ),
    ),
    Mutant(
        "window-is-returned-while-a-thread-mints",
        "a running thread mints ids of the returned window",
        (replace(_API + "_revoke", "        self._minter.revoke()\n", "        _mutant_hit()\n"),),
    ),
    Mutant(
        "closing-keeps-cached-ids",
        "caches of ids: they are used after the lease has ended",
        (
            replace(
                _MINTER + "_stop",
                "        self._return_chunk()\n",
                "        _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "clock-that-steps-back-resets-the-sequence",
        "twitter snowflake #6, bwmarrin #20: the same ids are minted again",
        (
            replace(
                _MINTER + "_now",
                "            self._regressions += 1\n",
                "            self._regressions += 1\n            self._next_tick = _mutant_hit(0)\n"
                "            self._drop_chunk()\n",
            ),
        ),
    ),
    Mutant(
        "new-unit-restarts-the-sequence",
        "yitter #79: ids that were borrowed from the next millisecond are minted again in it",
        (
            replace(
                _MINTER + "_next_chunk",
                "first = max(self._next_tick, now << bits)",
                "first = _mutant_hit(now << bits)",
            ),
        ),
    ),
    Mutant(
        "overflow-carries-into-the-worker",
        "snowflake-id-toolkit 0.6: the sequence 4096 changes the worker number",
        (
            replace(
                _MINTER + "_next_chunk",
                "end = min(first + _CHUNK, (unit + 1) << bits)",
                "end = _mutant_hit(first + _CHUNK)",
            ),
        ),
    ),
    Mutant(
        "returned-chunk-includes-a-used-id",
        "off by one: the last id that was used is minted again",
        (
            replace(
                _MINTER + "_return_chunk",
                "self._next_tick -= len(list(self._chunk))",
                "self._next_tick -= len(list(self._chunk)) + _mutant_hit(1)",
            ),
        ),
    ),
    Mutant(
        "fork-keeps-the-lease",
        "vd2org/snowflake #6, rakheyl #1, gunicorn's workers: parent and child mint the same ids",
        (
            replace(
                _MINTER + "__init__",
                "        fork.register(self, is_kept=False)\n",
                "        _mutant_hit()\n",
            ),
        ),
        tests=("tests/unit/ids/test_threads.py", "tests/contract/test_ids.py"),
        unseen="simulated processes do not fork; `make duplicates` tests real ones",
    ),
)
