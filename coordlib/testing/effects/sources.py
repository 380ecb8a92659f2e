"""
Noticing side effects, through audit events (PEP 578) in the standard library and through patches in other libraries.

`report_effects` calls `watch_effects` once. From then on, each effect of a request that runs in its caller's
transaction goes to `reports`.

A *source* is a function that takes the arguments of an audit event or of a patched call, and yields the side effects
that the call is about to have. The sections on files and the network consist of sources, whose parameters therefore
mirror those of the event or call. `_EVENTS` and `watch_effects` say what each source is attached to.

We watch the calls of network clients such as httpx and redis, rather than their sockets, because only at that level can
we tell reads from writes. This also works with any event loop, and with connections that were opened earlier.
"""

from __future__ import annotations

import logging
import os
import re
import socket
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from typing import Any, Final

from coordlib.patches.patch import Function
from coordlib.testing.effects import catalogue
from coordlib.testing.effects.handovers import install_if_present
from coordlib.testing.effects.marks import marked, marked_request
from coordlib.testing.effects.reports import SideEffect

__all__ = ["watch_effects"]

log = logging.getLogger("coordlib")

_Source = Callable[..., Iterable[SideEffect]]

_FILE_REMEDY: Final = "Do it in cluster.on_commit(), or undo it in the transaction's on_abort()"
_HTTP_REMEDY: Final = "Send it in cluster.on_commit(), or let that service take part in the transaction"
_REDIS_REMEDY: Final = (
    "Write in cluster.on_commit(), but do not fill a cache from a transaction. For a lock, use cluster.lock(), which "
    "is held until the outcome"
)

# The Redis commands that change no data. The pattern must match the whole name of a command.
_REDIS_READS: Final = re.compile(
    r"AUTH|CLIENT|CLUSTER|COMMAND|HELLO|INFO|PING|READONLY|SELECT|SENTINEL|SCRIPT|TIME|MULTI|EXEC|DISCARD|(UN)?WATCH"
    r"|[PS]?(UN)?SUBSCRIBE"
    r"|(H|JSON\.)?M?GET(ALL|BIT)?"  # GET, MGET, HGETALL, JSON.GET
    r"|H?(EXISTS|KEYS|VALS|P?TTL)|[HSZ]?SCAN|TYPE|DBSIZE|LINDEX|LPOS"
    r"|(GET|[LXZ])(REV)?RANGE(BY\w+)?"  # LRANGE, ZREVRANGEBYSCORE
    r"|\w+(LEN|CARD|COUNT|MEMBERS?|_RO)"  # STRLEN, SCARD, SISMEMBER, EVAL_RO
    r"|Z(M?SCORE|(REV)?RANK)|[SZ](DIFF|INTER|UNION)"  # ZSCORE, ZREVRANK, SUNION, but not SUNIONSTORE
    r"|XINFO|XREAD|FT\.SEARCH"
)

# A connection that a module in one of these two lists opens is not reported. For the first list, we report what the
# client sends instead. For the second, the use of a database in a transaction is checked elsewhere.
_WATCHED_CLIENTS: Final = (
    *("aiohttp", "http.client", "httpx", "httpx2", "urllib3"),
    *("aiosmtplib", "smtplib"),
    *("amqp", "pika", "redis"),
)
_DATABASE_CLIENTS: Final = (
    *("aiomysql", "asyncpg", "mysql", "pg8000", "pymysql"),
    *("coordlib.databases", "django.db.backends", "sqlalchemy.pool"),
)


# -- files


def _changed(verb: str, path: Any, *_: object) -> Iterator[SideEffect]:
    if not isinstance(path, int):  # an int is a descriptor, whose file was reported when it was opened
        file = os.path.abspath(os.fsdecode(path))
        yield SideEffect(f"{verb} {file}", _FILE_REMEDY, files=(file,))


def _opened(path: Any, mode: object, flags: int) -> Iterator[SideEffect]:
    may_write = flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
    if not may_write:
        return
    if os.path.isfile(path) or not os.path.exists(path):  # not a device or a pipe, such as /dev/null
        yield from _changed("wrote", path)


def _created(path: Any, *_: object) -> Iterator[SideEffect]:
    if not os.path.lexists(path):
        yield from _changed("created", path)


def _removed(path: Any, directory_fd: int | None) -> Iterator[SideEffect]:
    if directory_fd not in (None, -1):  # depending on the event, either value means that no `dir_fd` was given
        # The path is relative to an open directory, so we do not know the absolute path. `shutil.rmtree` removes each
        # file in this way, but needs no report for it, because its own event has already reported the whole tree.
        yield SideEffect(f"removed {os.fsdecode(path)}", _FILE_REMEDY, unless_by=("shutil",))
    elif os.path.lexists(path):
        yield from _changed("removed", path)


def _renamed(source: Any, target: Any, *_: object) -> Iterator[SideEffect]:
    old = os.path.abspath(os.fsdecode(source))
    new = os.path.abspath(os.fsdecode(target))
    yield SideEffect(f"moved {old} to {new}", _FILE_REMEDY, files=(old, new))


def _linked(source: object, target: Any, *_: object) -> Iterator[SideEffect]:
    yield from _created(target)


# -- the network


def _http(method: str, host: str, header: str) -> Iterator[SideEffect]:
    """Report a request that may write, unless its transaction `header` makes it take part in the transaction."""
    # Our middleware puts "joined" in front of the header of an incoming request. If an outgoing request has that
    # prefix, the handler has merely copied its headers, and the next service will refuse to join.
    takes_part = header and not header.startswith("joined")
    if method not in ("GET", "HEAD", "OPTIONS", "CONNECT") and not takes_part:
        # Leave out the path, because that of a webhook is often a secret.
        yield SideEffect(f"sent an HTTP {method} to {host}", _HTTP_REMEDY)


def _http_bytes(connection: Any, data: object) -> Iterator[SideEffect]:
    """Report the request that `http.client` is sending, if `data` is the start of one."""
    if not isinstance(data, bytes):
        return
    request_line = re.match(rb"(?P<method>[A-Z]+) \S+ HTTP/1", data)
    if request_line is None:
        return
    header_line = re.search(rb"\nCoordlib-Transaction: (?P<value>[\w-]+)", data, re.IGNORECASE)
    header = header_line["value"].decode() if header_line else ""
    yield from _http(request_line["method"].decode(), connection.host, header)


def _http_request(request: Any, *_: object) -> Iterator[SideEffect]:
    """Report a request object of aiohttp or httpx, which have the same attributes for what we need."""
    yield from _http(request.method, request.url.host, request.headers.get("Coordlib-Transaction", ""))


def _httpx_request(transport: object, request: Any) -> Iterator[SideEffect]:
    yield from _http_request(request)


def _redis(connection: object, command: str | bytes, *_: object, **options: object) -> Iterator[SideEffect]:
    name = os.fsdecode(command).partition(" ")[0].upper()
    if not _REDIS_READS.fullmatch(name):
        yield SideEffect(f"wrote to Redis ({name})", _REDIS_REMEDY)


def _redis_pipeline(connection: object, commands: object) -> Iterator[SideEffect]:
    if isinstance(commands, list):  # we must not exhaust an iterator
        for command in commands:
            yield from _redis(connection, *command)


def _smtp(client: object, data: str | bytes) -> Iterator[SideEffect]:
    """Report a mail when `smtplib` sends the command that begins one."""
    command = "mail from:"
    if os.fsdecode(data[: len(command)]).lower() == command:
        yield SideEffect("sent mail")


def _connected(connection: socket.socket, address: object) -> Iterator[SideEffect]:
    if connection.type == socket.SOCK_STREAM:
        remedy = "If it writes there, do that in cluster.on_commit()"
        yield SideEffect(f"connected to {address}", remedy, unless_by=_WATCHED_CLIENTS + _DATABASE_CLIENTS)


# -- installation


def _always(action: str) -> _Source:
    """Return a source that reports `action`, whatever its arguments are."""
    return lambda *arguments, **options: [SideEffect(action)]


_published: Final = _always("published a message")

_EVENTS: Final[dict[str, _Source]] = {
    "open": _opened,
    "os.mkdir": _created,
    "os.rename": _renamed,
    **dict.fromkeys(["os.link", "os.symlink"], _linked),
    **dict.fromkeys(["os.remove", "os.rmdir", "shutil.rmtree"], _removed),
    **dict.fromkeys(["os.chmod", "os.chown", "os.truncate", "os.utime"], partial(_changed, "changed")),
    **dict.fromkeys(["os.fork", "os.posix_spawn", "os.system", "subprocess.Popen"], _always("started a subprocess")),
    "http.client.send": _http_bytes,
    "smtplib.send": _smtp,
    "socket.connect": _connected,
}


@cache
def watch_effects() -> None:
    """Start watching. This lasts for the life of the process, because an audit hook cannot be removed."""
    # The first call of this function writes a test file, which must not be blamed on a request.
    tempfile.gettempdir()
    sys.addaudithook(_audit)
    _watch_huey()
    for source, patches in (
        (_httpx_request, [catalogue.HTTPX_SEND, catalogue.HTTPX_ASYNC]),
        (_httpx_request, [catalogue.HTTPX2_SEND, catalogue.HTTPX2_ASYNC]),
        (_http_request, [catalogue.AIOHTTP_SEND]),
        (_redis, [catalogue.REDIS_SEND, catalogue.REDIS_ASYNC]),
        (_redis_pipeline, [catalogue.REDIS_PIPELINE]),
        (_always("sent mail"), [catalogue.AIOSMTPLIB_SEND]),
        (_published, [catalogue.KOMBU_SEND, catalogue.PIKA_SEND]),
        (_always("started a subprocess"), [catalogue.UVLOOP_EXEC, catalogue.UVLOOP_SHELL]),
    ):
        for patch in patches:
            install_if_present(patch, partial(_watched, source))


def _watch_huey() -> None:
    # Unlike the other libraries, huey is only patched once the application has imported it. Importing it here would
    # make coordlib warn about a task queue that has been imported but is neither deferred nor independent.
    if "huey.storage" in sys.modules:
        catalogue.HUEY_SEND.install(partial(_watched, _published))


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _EVENTS:
        _notice(_EVENTS[event], *arguments)
    elif event == "sqlite3.connect":
        # huey may have been imported after `watch_effects`. If so, we notice it when it opens its SQLite storage.
        _watch_huey()
    elif event in ("tempfile.mkstemp", "tempfile.mkdtemp"):
        _note_temporary_path(arguments[0])


def _note_temporary_path(created: str | bytes) -> None:
    """Exempt a file or directory from reports if the request has created it in the system's temporary directory."""
    request = marked_request()
    if request is None:
        return
    path = os.fsdecode(created)
    if os.path.dirname(path) == tempfile.gettempdir():
        request.scratch_paths.add(path)


def _watched(source: _Source, original: Function) -> Function:
    """Return a version of `original` that first passes its arguments to `source`."""

    def notice_and_call(*arguments: Any, **options: Any) -> Any:
        _notice(source, *arguments, **options)
        return original(*arguments, **options)

    return notice_and_call


def _notice(source: _Source, /, *arguments: object, **options: object) -> None:
    """Report the side effects that `source` finds in the arguments, if the caller belongs to a checked request."""
    request = marked_request()
    if request is None:
        return
    with marked(None):  # so that the check does not notice its own effects, such as writing to a log
        try:
            for effect in source(*arguments, **options):
                request.reporter.report(request, effect)
        except Exception:
            log.exception("a side effect could not be checked", extra={"event": "transaction.check-failed"})
