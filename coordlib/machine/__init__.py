"""
The replicated state, and the state machine that applies the log to it.

Start reading at `Machine`. Each kind of state has its own module: sessions, members, locks, maps, ids, transactions,
services, counters and streams. `kind` defines what they have in common, and `commands` defines how their commands are
encoded.
"""

from coordlib.machine.commands import StaleRequest, UnknownCommand, decode_reply, encode_error, pack_entry
from coordlib.machine.limits import Limits
from coordlib.machine.machine import Machine

__all__ = ["Limits", "Machine", "StaleRequest", "UnknownCommand", "decode_reply", "encode_error", "pack_entry"]
