"""Commands, queries, log entries and replies: how a kind of state declares them, and how they become bytes.

::

    class Locks(Kind):
        @command(16, KeyRole.CLIENT)
        def acquire(self, lock: Name, wait: bool = True) -> Reply: ...

    Locks.acquire.encode(b"x")  # bytes: sent to the leader, and written to the log

The machine decodes the bytes and calls the function. The annotations of the function say which values are accepted, and
the role is the lowest one that may send it.

Disk: numbers and arguments never change. A command that needs other arguments gets a new number. If the log has
an unknown number, the member stops before it applies that entry.

Disk: a log entry's data is the header ``>BQQQQ`` (format version, elapsed time in ms, session, sequence, acknowledged: 33
bytes) and the command.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import (
    Annotated,
    Any,
    Concatenate,
    Final,
    Generic,
    ParamSpec,
    TypeAlias,
    TypeVar,
    get_args,
    get_origin,
)

from coordlib import errors
from coordlib.cbor import MALFORMED, CBORError, check_keys, encode, encode_interruptibly, read
from coordlib.errors import (
    CoordError,
    FatalError,
    IndeterminateError,
    RemoteProtocolError,
    UsageError,
    invariant,
)
from coordlib.machine.limits import Limits, too_large


class KeyRole(IntEnum):
    """
    What the holder of a key may do. Each role includes the lower ones. See docs/operate/security.md.

    Wire: the numbers are part of every client key.
    """

    READ_ONLY = 1
    CLIENT = 2
    MEMBER = 3  # the cluster secret itself


class StaleRequest(IndeterminateError):
    """The session has acknowledged the reply to this request before. The request was not executed again."""

    code = "stale-request"


class UnknownCommand(FatalError):
    """The log holds a command of a newer version. It was not applied. Upgrade this member, then restart it."""

    code = "unknown-command"


# --- arguments --------------------------------------------------------------------------------------------

Check: TypeAlias = Callable[[Any, Limits], object]
"""
Refuses a decoded value. Raises `RemoteProtocolError` for a value that no correct node sends, and `UsageError` for one that
is out of range or larger than its limit.
"""

UINT_MAX: Final = (1 << 63) - 1
INT_RANGE: Final = range(-(1 << 63), 1 << 63)


def malformed(reason: str) -> RemoteProtocolError:
    """The error for bytes that no correct node sends."""
    return RemoteProtocolError(f"malformed command or query: {reason}")


def check_uint(value: Any, _limits: Limits) -> None:
    if type(value) is not int or not 0 <= value <= UINT_MAX:
        raise malformed("not an unsigned integer")


def _check_int(value: Any, _limits: Limits) -> None:
    if type(value) is not int or value not in INT_RANGE:
        raise malformed("not a signed 64-bit integer")


def check_time(value: Any, limits: Limits) -> None:
    check_uint(value, limits)
    if value >= 1 << 48:
        raise UsageError(f"{value} ms since 1970 is past the year 9999: is the unit right?")


def _check_bool(value: Any, _limits: Limits) -> None:
    if type(value) is not bool:
        raise malformed("not a truth value")


def _check_name(value: Any, limits: Limits) -> None:
    if type(value) is not bytes:
        raise malformed("a name must be bytes")
    if not value:
        raise UsageError("a name must not be empty")
    if len(value) > limits.name_size_bytes_max:
        raise too_large("a name", "name_size_bytes_max", limits.name_size_bytes_max, len(value))


def _check_text(value: Any, limits: Limits) -> None:
    if type(value) is not str:
        raise malformed("not text")
    # A character has at most four bytes: only long texts need the exact size.
    if 4 * len(value) > limits.name_size_bytes_max:
        size = len(value.encode("utf-8", "surrogatepass"))
        if size > limits.name_size_bytes_max:
            raise too_large("a name", "name_size_bytes_max", limits.name_size_bytes_max, size)


def _check_word(value: Any, limits: Limits) -> None:
    _check_text(value, limits)
    if not value:
        raise UsageError("a name must not be empty")


def _check_identity(value: Any, _limits: Limits) -> None:
    if type(value) is not bytes or len(value) != 16:
        raise malformed("an identity must be 16 bytes")


# `Annotated[type, check]`; or `Annotated[type, "name of a limit"]` for bytes, sequences and mappings of at most that size.
Name: TypeAlias = Annotated[bytes, _check_name]
Uint: TypeAlias = Annotated[int, check_uint]
Int: TypeAlias = Annotated[int, _check_int]
Time: TypeAlias = Annotated[int, check_time]  # in ms since 1970
Text: TypeAlias = Annotated[str, _check_text]
Word: TypeAlias = Annotated[str, _check_word]  # a text that is not empty
Identity: TypeAlias = Annotated[bytes, _check_identity]


def check_of(hint: Any) -> Check:
    """The check that an annotation stands for."""
    if hint is bool:
        return _check_bool
    origin, parts = get_origin(hint), get_args(hint)
    if origin is Annotated:
        check: Check = parts[1]
        if isinstance(check, str):
            check = _sized_bytes(check) if parts[0] is bytes else _sized(parts[0], check)
        return check
    if origin is Sequence:
        return _sized(hint, "")
    if origin is tuple:
        return _record([check_of(part) for part in parts])
    if len(parts) == 2 and parts[1] is type(None):
        return _optional(check_of(parts[0]))
    raise TypeError(
        f"{hint!r} does not say which values are accepted. If it is text: modules of kinds have no "
        "`from __future__ import annotations`"
    )


def _optional(check: Check) -> Check:
    def check_optional(value: Any, limits: Limits) -> None:
        if value is not None:
            check(value, limits)

    return check_optional


def _record(checks: list[Check]) -> Check:
    places = list(enumerate(checks))

    def check_record(value: Any, limits: Limits) -> None:
        if type(value) is not list or len(value) != len(checks):
            raise malformed(f"not a list of {len(checks)}")
        for place, check in places:
            check(value[place], limits)

    return check_record


def _sized_bytes(limit: str) -> Check:
    def check_bytes(value: Any, limits: Limits) -> None:
        if type(value) is not bytes:
            raise malformed("not bytes")
        if len(value) > getattr(limits, limit):
            raise too_large("an argument", limit, getattr(limits, limit), len(value))

    return check_bytes


def _sized(hint: Any, limit: str) -> Check:
    """A sequence or a mapping. An empty `limit` is none."""
    expected: type[Any] = dict if get_origin(hint) is Mapping else list
    checks = [check_of(part) for part in get_args(hint)]

    def check_sized(value: Any, limits: Limits) -> None:
        if type(value) is not expected:
            raise malformed(f"not of type {expected.__name__}")
        if limit and len(value) > getattr(limits, limit):
            raise too_large("an argument", limit, getattr(limits, limit), len(value))
        for item in value:
            checks[0](item, limits)
        if expected is dict:
            for item in value.values():
                checks[1](item, limits)

    return check_sized


# --- declarations -----------------------------------------------------------------------------------------

K = TypeVar("K")
P = ParamSpec("P")
R = TypeVar("R")
D = TypeVar("D", bound="Declared[..., Any]")
F = TypeVar("F", bound=Callable[..., Any])

Guard: TypeAlias = "tuple[bytes, int] | None"
"""Lock and token. A command with a guard is refused with `LockLost` if no holder of the lock has this token."""

Part: TypeAlias = tuple[Any, ...]
"""Number and arguments, as part of a transaction. Made by `Declared.part`; decoded, it is a list."""

Reply: TypeAlias = tuple[Any, ...]
"""The results of a command or query."""

KeyBounds: TypeAlias = tuple[bytes, bytes | None]
"""Keys from the first one on, and before the second one. None: there is no end."""

Keys: TypeAlias = KeyBounds | frozenset[bytes] | None
Topics: TypeAlias = dict[object, Keys]
"""What a caller waits for: topic -> which of its keys. None: any change."""


class Declared(Generic[P, R]):
    """
    A function of a kind of state that can be asked for by its number.

    Attributes:
        name: Class and function: "Locks.acquire".
        function: The function as it was written.
        kind: The class that it belongs to.
        checks: One for each argument.
    """

    kind: type[Any]

    def __init__(self, number: int, function: Callable[..., R], first: int = 1) -> None:
        self.number = number
        self.name = function.__qualname__
        self.function = self.__wrapped__ = function
        self.__doc__ = function.__doc__
        code = function.__code__
        self._names = code.co_varnames[first : code.co_argcount]
        # The types themselves: modules of kinds have no `from __future__ import annotations`, which makes text of them.
        self.checks = tuple([check_of(function.__annotations__[name]) for name in self._names])
        defaults = function.__defaults__ or ()
        self._defaults = dict(zip(self._names[len(self._names) - len(defaults) :], defaults, strict=True))

    def __set_name__(self, owner: type[Any], name: str) -> None:
        self.kind = owner

    def part(self, *args: P.args, **kwargs: P.kwargs) -> Part:
        """Number and arguments, as part of a transaction."""
        if len(args) == len(self.checks):
            return (self.number, *args)
        values = {**self._defaults, **kwargs}
        return (self.number, *args, *[values[name] for name in self._names[len(args) :]])

    def encode(self, *args: P.args, **kwargs: P.kwargs) -> bytes:
        """Number and arguments as bytes."""
        return encode_interruptibly(self.part(*args, **kwargs))


class Command(Declared[P, Reply]):
    """
    Changes state.

    Attributes:
        role: The lowest role that may send it. This covers the conditions and writes in its arguments.
        is_internal: Only the leader itself proposes it.
        needs_session: It is sent in a session, and so executed exactly once.
        check: Refuses it before it is appended.
    """

    role: KeyRole
    is_internal = False
    needs_session = True
    check: Callable[..., None] | None = None

    def encode_guarded(self, guard: Guard, /, *args: P.args, **kwargs: P.kwargs) -> bytes:
        """The same as `encode`, for a command that is refused unless the guard holds when it is applied."""
        part = self.part(*args, **kwargs)
        return encode_interruptibly(part if guard is None else (guard, *part))

    def before_append(self, function: F) -> F:
        """Decorate the function that refuses the command before it is appended. It changes nothing."""
        self.check = function
        return function


class Query(Declared[P, Reply]):
    """
    Reads. Changes nothing that is replicated.

    Attributes:
        role: The lowest role that may send it.
        is_pending: Whether a caller that waits has to wait longer. None: it never has to.
        topics: Which news (`Context.news`) may end the wait, as `Topics`, by the query's arguments. None: any entry may.
    """

    role: KeyRole
    is_pending: Callable[..., bool] | None = None
    topics: Callable[..., Topics] | None = None

    def waits_while(self, function: F) -> F:
        """Decorate the function that says whether a caller that waits has to wait longer."""
        self.is_pending = function
        return function

    def waits_for(self, function: F) -> F:
        """Decorate the function that says which news may end the wait."""
        self.topics = function
        return function


# By number. Filled when the kinds are imported, and constant from then on.
COMMANDS: Final[dict[int, Command[...]]] = {}
QUERIES: Final[dict[int, Query[...]]] = {}
CONDITIONS: Final[dict[int, Declared[..., bool]]] = {}
WRITES: Final[dict[int, Declared[..., None]]] = {}


def _register(known: dict[int, Any], declared: D) -> D:
    invariant(declared.number not in known, "number %d is declared twice", declared.number)
    known[declared.number] = declared
    return declared


def command(
    number: int, role: KeyRole, *, is_internal: bool = False, needs_session: bool = True
) -> Callable[[Callable[Concatenate[K, P], Reply]], Command[P]]:
    """Declare a command. See `Command`."""

    def declare(function: Callable[Concatenate[K, P], Reply]) -> Command[P]:
        declared: Command[P] = Command(number, function)
        declared.role = role
        declared.is_internal = is_internal
        declared.needs_session = needs_session and not is_internal
        return _register(COMMANDS, declared)

    return declare


def query(number: int, role: KeyRole) -> Callable[[Callable[Concatenate[K, P], Reply]], Query[P]]:
    """Declare a query."""

    def declare(function: Callable[Concatenate[K, P], Reply]) -> Query[P]:
        declared: Query[P] = Query(number, function)
        declared.role = role
        return _register(QUERIES, declared)

    return declare


def condition(number: int) -> Callable[[Callable[Concatenate[K, P], bool]], Declared[P, bool]]:
    """Declare a condition of transactions: a function that says whether it holds."""

    def declare(function: Callable[Concatenate[K, P], bool]) -> Declared[P, bool]:
        return _register(CONDITIONS, Declared(number, function))

    return declare


def write(number: int) -> Callable[[Callable[Concatenate[K, Any, P], None]], Declared[P, None]]:
    """Declare a write of transactions: a function that adds to the changes, its first argument. See `Kind.change`."""

    def declare(function: Callable[Concatenate[K, Any, P], None]) -> Declared[P, None]:
        return _register(WRITES, Declared(number, function, first=2))

    return declare


def _declared(known: dict[int, D], items: Any, limits: Limits) -> D:
    """What is declared with the number that `items` begin with. Checks the arguments that follow."""
    if type(items) is not list or not items or type(items[0]) is not int:
        raise malformed("not an array that begins with a number")
    declared = known.get(items[0])
    if declared is None:
        raise UnknownCommand(
            f"number {items[0]} is not known to this version: upgrade coordlib on this node", number=items[0]
        )
    if len(items) != len(declared.checks) + 1:
        raise malformed(f"{len(declared.checks)} arguments expected, {len(items) - 1} given")
    for place, check in enumerate(declared.checks):
        check(items[place + 1], limits)
    return declared


_check_condition = partial(_declared, CONDITIONS)
_check_write = partial(_declared, WRITES)
_check_query = partial(_declared, QUERIES)
ConditionPart: TypeAlias = Annotated[Part, _check_condition]
WritePart: TypeAlias = Annotated[Part, _check_write]
QueryPart: TypeAlias = Annotated[Part, _check_query]

# --- bytes of commands and queries ------------------------------------------------------------------------

_check_guard = check_of(tuple[Name, Uint])


def _read(data: bytes) -> Any:
    try:
        check_keys(data)
        return read(data)
    except (CBORError, *MALFORMED) as error:
        raise malformed(str(error)) from error


def decode_command(data: bytes, limits: Limits) -> tuple[Command[...], list[Any], Guard]:
    """
    Decode a command and check all that can be checked without the state.

    Returns:
        The command, its arguments and its guard.

    Raises:
        UnknownCommand: It is of a newer version.
        RemoteProtocolError: It is no command.
        UsageError: An argument is out of range, or it or the whole command is larger than its limit.
    """
    if len(data) > limits.entry_size_bytes_max:
        raise too_large("the request", "entry_size_bytes_max", limits.entry_size_bytes_max, len(data))
    items = _read(data)
    guard = None
    if type(items) is list and items and type(items[0]) is list:
        _check_guard(items[0], limits)
        guard = tuple(items.pop(0))
    declared = _declared(COMMANDS, items, limits)
    return declared, items[1:], guard


def decode_query(data: bytes, limits: Limits) -> tuple[Query[...], list[Any]]:
    """
    Decode a query and check its arguments. Raises as `decode_command` does, but never UnknownCommand.
    """
    items = _read(data)
    try:
        return _declared(QUERIES, items, limits), items[1:]
    except UnknownCommand as error:
        # It is not in the log: the node answers and goes on.
        raise RemoteProtocolError(error.message, **error.details) from error


# --- log entries ------------------------------------------------------------------------------------------

COMMAND_VERSION: Final = 1
_HEADER = struct.Struct(">BQQQQ")
ENTRY_HEADER_SIZE = _HEADER.size


def pack_entry(elapsed_ms: int, session: int, sequence: int, acknowledged: int, command: bytes) -> bytes:
    """Make the data of a log entry. All numbers are unsigned 64-bit."""
    return _HEADER.pack(COMMAND_VERSION, elapsed_ms, session, sequence, acknowledged) + command


def unpack_entry(data: bytes) -> tuple[int, int, int, int, bytes]:
    """
    Return (elapsed_ms, session, sequence, acknowledged, command).

    Raises:
        UnknownCommand: The entry is of another format.
    """
    if len(data) < ENTRY_HEADER_SIZE or data[0] != COMMAND_VERSION:
        version = data[0] if data else None
        raise UnknownCommand(
            f"the log holds a command of format {version}, this version reads {COMMAND_VERSION}: "
            "upgrade coordlib on this node",
            version=version,
        )
    _, elapsed_ms, session, sequence, acknowledged = _HEADER.unpack_from(data)
    return elapsed_ms, session, sequence, acknowledged, data[ENTRY_HEADER_SIZE:]


# --- replies: [0, result, ...] or [code, text, details] ---------------------------------------------------


def _error_classes() -> dict[str, type[CoordError]]:
    classes = [getattr(errors, name) for name in errors.__all__]
    found = {item.code: item for item in classes if isinstance(item, type) and issubclass(item, CoordError)}
    found.update({item.code: item for item in (CBORError, StaleRequest, UnknownCommand)})
    return found


_ERRORS = _error_classes()


def encode_error(error: CoordError) -> bytes:
    """The reply that stands for an error. Details that CBOR has no form for become text."""
    details = {
        name: value if value is None or isinstance(value, int | str | bytes | float) else str(value)
        for name, value in error.details.items()
    }
    return encode([error.code, error.message, details])


def encode_coded_error(code: str, message: str) -> bytes:
    """The same, for an error of which only the code and the text are known."""
    return encode([code, message, {}])


def is_success(reply: bytes) -> bool:
    """Whether a reply is one of success, without decoding it."""
    return len(reply) > 1 and 0x81 <= reply[0] <= 0x97 and reply[1] == 0


def error_reply(reply: bytes) -> CoordError | None:
    """The error that a reply stands for, None if it is a success."""
    try:
        decode_reply(reply)
    except CoordError as error:
        return error
    return None


def decode_reply(reply: bytes) -> list[Any]:
    """
    Return the results of a successful reply.

    Raises:
        CoordError: The error that the reply stands for, in its own class. An error of a newer version has a code that is
            not known here. It becomes an IndeterminateError, which allows no conclusion.
        RemoteProtocolError: Not a reply.
    """
    try:
        items = read(reply)
    except MALFORMED as error:
        raise RemoteProtocolError("not a reply") from error
    if type(items) is not list or not items:
        raise RemoteProtocolError("not a reply")
    if type(items[0]) is int and items[0] == 0:
        return items[1:]
    if [type(item) for item in items] != [str, str, dict]:
        raise RemoteProtocolError("not a reply")
    code, message, details = items
    if not all(type(name) is str and name not in ("self", "message") for name in details):
        raise RemoteProtocolError("not a reply")
    kind = _ERRORS.get(code)
    if kind is None:
        raise IndeterminateError(f"{code}: {message}", **{**details, "unknown_code": code})
    raise kind(message, **details)
