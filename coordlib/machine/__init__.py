"""The replicated state, and the machine that applies the log to it.

Begin with `Machine`. Each kind of state is one module: sessions, members, locks, maps, ids, transactions, services,
counters, streams. `kind` says what a kind consists of, `commands` how its commands become bytes.
"""

from coordlib.machine.commands import StaleRequest, UnknownCommand, decode_reply, encode_error, pack_entry
from coordlib.machine.limits import Limits
from coordlib.machine.machine import Machine

__all__ = [
    "Limits",
    "Machine",
    "StaleRequest",
    "UnknownCommand",
    "decode_reply",
    "encode_error",
    "pack_entry",
]
