"""
Record and load histories, which list the operations that all clients performed.

Both simulated and real processes record histories. A history file has one JSON object per line::

    {"client": "a-1", "op": "cas", "key": "x", "input": [1, 2], "output": true,
     "call_ns": 12000000, "return_ns": 15000000, "status": "ok"}

==========  =========================================  ==================================================
op          input                                      output
==========  =========================================  ==================================================
put         the value (not null)                       null
get         null                                       the value; null if the key is missing
cas         [old, new]; null stands for no value       bool: whether `new` was stored
append      the element or text to add                 null
delete      null                                       null, or bool: whether there was a value
acquire     {"owner": name, "ttl_ns": int or null}     {"ok": bool, "token": int or null}
renew       {"token": int}                             {"ok": bool}
release     {"token": int}                             {"ok": bool}
==========  =========================================  ==================================================

A `status` of "ok" means that the operation returned `output`, and "fail" means that it definitely had no effect. If
both `status` and `return_ns` are missing, the outcome is unknown: the operation may take effect at any time after its
call, or never.

A process may be killed in the middle of an operation. To leave a record even then, it can write one line before the
operation and a second line, with the result, afterwards. `load` merges the two lines if they are in the same file
and have the same client, op, key, input and call_ns.

All times in a history come from one clock and are in nanoseconds. A client runs one operation at a time.
"""

from __future__ import annotations

import json
import threading
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, NamedTuple

from coordlib.errors import UsageError

__all__ = ["LOCK_OPS", "REGISTER_OPS", "HistoryError", "HistoryWriter", "Operation", "Status", "load"]

Status = Literal["ok", "fail"]

REGISTER_OPS: Final = ("put", "get", "cas", "append", "delete")
LOCK_OPS: Final = ("acquire", "renew", "release")

_KEYS: Final = ("client", "op", "key", "input", "output", "call_ns", "return_ns", "status")
_KEYS_REQUIRED: Final = ("client", "op", "key", "call_ns")


class HistoryError(UsageError):
    """Raised when a history file is unreadable or malformed. The message says what is wrong and where."""

    code = "bad-history"


class Operation(NamedTuple):
    """
    An operation that a client performed.

    `status` is one of:

    - "ok": The operation returned `output` at the time `return_ns`.
    - "fail": The operation definitely had no effect.
    - None: The outcome is unknown. `return_ns` and `output` are also None.
    """

    client: str
    op: str
    key: str
    input: Any
    output: Any
    call_ns: int
    return_ns: int | None
    status: Status | None


class HistoryWriter:
    """
    Records the operations of one process in memory, and optionally in a file. This class is thread-safe.

    Writes to the file are unbuffered, so no record is lost if the process is killed. A power failure can still lose
    records. An operation's outcome is unknown until `ok` or `fail` is called for it.

    Args:
        path: The file to create or overwrite. Each process needs its own.

    Raises:
        OSError: The file cannot be written. Any method that writes may raise this error.
    """

    def __init__(self, path: Path | str | None = None) -> None:
        self._operations: list[Operation] = []
        self._lock = threading.Lock()
        self._file: BinaryIO | None = None
        if path is not None:
            # Without buffering, each line is a single write, so a killed process leaves no partial line.
            self._file = Path(path).open("wb", buffering=0)  # noqa: SIM115  # closed by close()

    def invoke(self, client: str, op: str, key: str, input: Any, call_ns: int) -> int:
        """
        Record that an operation is about to be called, and return a token to pass to `ok` or `fail`.

        Raises:
            ValueError: The operation is malformed; the message says why. Nothing was recorded.
        """
        operation = Operation(client, op, key, input, None, call_ns, None, None)
        with self._lock:
            self._check(operation)
            self._operations.append(operation)
            self._write(operation)
            return len(self._operations) - 1

    def ok(self, token: int, output: Any, return_ns: int) -> None:
        """
        Record that an operation has returned `output`.

        Raises:
            ValueError: The operation has already finished, or the output is not valid for it.
        """
        self._end(token, output, return_ns, "ok")

    def fail(self, token: int, return_ns: int) -> None:
        """
        Record that an operation certainly did not happen, and never will.

        Raises:
            ValueError: The operation has already finished.
        """
        self._end(token, None, return_ns, "fail")

    @property
    def operations(self) -> list[Operation]:
        """All operations so far, in the order of invocation. Those still in progress have an unknown outcome."""
        with self._lock:
            return list(self._operations)

    def dump(self, path: Path | str) -> None:
        """Write all operations recorded so far to `path`, in the format that `load` reads."""
        operations = self.operations
        # Write unfinished operations last, so that `load` cannot mistake a later line for their completion.
        ordered = sorted(operations, key=lambda operation: operation.status is None)
        Path(path).write_bytes(b"".join(_line(operation) for operation in ordered))

    def close(self) -> None:
        """Close the file, if there is one. Nothing can be recorded afterwards."""
        with self._lock:
            if self._file is not None:
                self._file.close()

    def _end(self, token: int, output: Any, return_ns: int, status: Status) -> None:
        with self._lock:
            before = self._operations[token]
            if before.status is not None:
                raise ValueError(f"operation {token} has already finished: {before}")
            operation = before._replace(output=output, return_ns=return_ns, status=status)
            self._check(operation)
            self._operations[token] = operation
            self._write(operation)

    def _check(self, operation: Operation) -> None:
        mistake = _mistake_in(operation)
        if mistake:
            raise ValueError(f"{mistake}: {operation}")

    def _write(self, operation: Operation) -> None:
        if self._file is not None:
            self._file.write(_line(operation))


def load(*paths: Path | str) -> list[Operation]:
    """
    Read one or more files as a single history, sorted by call time.

    Args:
        paths: The files of one run, typically one per process. Their times must come from the same clock.

    Raises:
        HistoryError: A line is malformed, or a file cannot be read.
    """
    operations: list[Operation] = []
    for path in paths:
        operations += _load_file(Path(path))
    return sorted(operations, key=lambda operation: operation.call_ns)


def _load_file(path: Path) -> list[Operation]:
    operations: list[Operation] = []
    open_operations: dict[tuple[str, str, str, str, int], list[int]] = {}
    try:
        lines = path.read_bytes().split(b"\n")
    except OSError as error:
        raise HistoryError(f"{path}: {error.strerror or error}") from error
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        try:
            operation = _parse(line)
        except ValueError as error:
            raise HistoryError(f"{path}, line {number}: {error}") from error
        identity = (operation.client, operation.op, operation.key, _to_json(operation.input), operation.call_ns)
        if operation.status is None:
            open_operations.setdefault(identity, []).append(len(operations))
        elif open_operations.get(identity):
            operations[open_operations[identity].pop()] = operation
            continue
        operations.append(operation)
    return operations


def _parse(line: bytes) -> Operation:
    try:
        fields = json.loads(line)
    except ValueError as error:
        raise ValueError(f"not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise ValueError("not a JSON object")
    for key in fields:
        if key not in _KEYS:
            raise ValueError(f"unknown key {key!r}; the keys are {', '.join(_KEYS)}")
    for key in _KEYS_REQUIRED:
        if key not in fields:
            raise ValueError(f"{key!r} is missing")
    client, status, return_ns = fields["client"], fields.get("status"), fields.get("return_ns")
    if isinstance(client, int) and not isinstance(client, bool):
        client = str(client)
    if status == "unknown":
        # Treat this like a missing status. It does not matter when the client gave up.
        status = return_ns = None
    elif status is None and return_ns is not None:
        status = "ok"
    elif status == "ok" and return_ns is None:
        raise ValueError("status is 'ok', but there is no return_ns")
    operation = Operation(
        client=client,
        op=fields["op"],
        key=fields["key"],
        input=fields.get("input"),
        output=fields.get("output") if status == "ok" else None,
        call_ns=fields["call_ns"],
        return_ns=return_ns,
        status=status,
    )
    mistake = _mistake_in(operation)
    if mistake:
        raise ValueError(mistake)
    return operation


def _line(operation: Operation) -> bytes:
    fields = operation._asdict()
    if operation.status is None:
        del fields["output"], fields["return_ns"], fields["status"]
    return _to_json(fields).encode() + b"\n"


def _to_json(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), allow_nan=False)


def _is_int(value: Any, minimum: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= minimum


def _mistake_in(operation: Operation) -> str:
    """Describe the first way in which `operation` violates the format, or return "" if it is valid."""
    for name in ("client", "key"):
        if not isinstance(getattr(operation, name), str):
            return f"{name} is not a string: {getattr(operation, name)!r}"
    if operation.op not in REGISTER_OPS + LOCK_OPS:
        return f"unknown op {operation.op!r}; the ops are {', '.join(REGISTER_OPS + LOCK_OPS)}"
    if not _is_int(operation.call_ns, 0):
        return f"call_ns is not a whole number of at least 0: {operation.call_ns!r}"
    if operation.return_ns is not None and not _is_int(operation.return_ns, operation.call_ns):
        return f"return_ns is not a whole number of at least call_ns, {operation.call_ns}: {operation.return_ns!r}"
    if operation.status not in ("ok", "fail", None):
        return f"status is neither 'ok' nor 'fail': {operation.status!r}"
    return _mistake_in_input(operation) or (_mistake_in_output(operation) if operation.status == "ok" else "")


def _mistake_in_input(operation: Operation) -> str:
    op, value = operation.op, operation.input
    is_valid = {
        "put": value is not None,
        "append": value is not None,
        "get": value is None,
        "delete": value is None,
        "cas": isinstance(value, list | tuple) and len(value) == 2,
        "acquire": _has_only_keys(value, "owner", "ttl_ns")
        and isinstance(value.get("owner"), str | int)
        and (value.get("ttl_ns") is None or _is_int(value["ttl_ns"], 0)),
        "renew": _has_only_keys(value, "token") and _is_int(value.get("token"), 0),
        "release": _has_only_keys(value, "token") and _is_int(value.get("token"), 0),
    }[op]
    wanted = {
        "put": "a value that is not null",
        "append": "a value that is not null",
        "get": "null",
        "delete": "null",
        "cas": "[old, new]",
        "acquire": '{"owner", "ttl_ns"}',
        "renew": '{"token"}',
        "release": '{"token"}',
    }[op]
    return "" if is_valid else f"the input of {op} is not {wanted}: {value!r}"


def _mistake_in_output(operation: Operation) -> str:
    op, value = operation.op, operation.output
    if op == "get":
        return ""
    if op in ("put", "append"):
        return "" if value in (None, True) else f"the output of {op} is not null: {value!r}"
    if op == "cas":
        return "" if isinstance(value, bool) else f"the output of cas is not a bool: {value!r}"
    if op == "delete":
        return (
            ""
            if value is None or isinstance(value, bool)
            else f"the output of delete is neither null nor a bool: {value!r}"
        )
    if op == "acquire":
        is_valid = _has_only_keys(value, "ok", "token") and isinstance(value.get("ok"), bool)
        if is_valid and value["ok"] and not _is_int(value.get("token"), 0):
            return f"acquire returned ok without a token: {value!r}"
        return "" if is_valid else f'the output of acquire is not {{"ok", "token"}}: {value!r}'
    is_valid = _has_only_keys(value, "ok") and isinstance(value.get("ok"), bool)
    return "" if is_valid else f'the output of {op} is not {{"ok"}}: {value!r}'


def _has_only_keys(value: Any, *keys: str) -> bool:
    """Return True if `value` is a dict with no keys other than `keys`."""
    return isinstance(value, dict) and all(key in keys for key in value)
