"""
The list of endpoints whose requests may join a transaction, which is the `paths` argument of a middleware.

An entry is a *route*, such as "POST /shops/*/orders", which has a method and matches a whole path. Or it is a *prefix*,
such as "/shops/*", which matches any method and every path below it.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

from coordlib.api.context.lookup import request_scope
from coordlib.errors import ConfigError

__all__ = ["JoinablePaths"]

log = logging.getLogger("coordlib")

_PATH_TEMPLATE: Final = r"/|(/(\*|{literal}))+/?"  # "/" alone, or segments that are each "*" or a literal
_PATH_PREFIX: Final = re.compile(_PATH_TEMPLATE.format(literal=r"[^/*?{<%]+"))  # such as "/shops/*"
_LITERAL_SEGMENT: Final = r"[^/*?{<%\s]+"  # in a route, which unlike a prefix allows no whitespace
_ROUTE_PATH: Final = _PATH_TEMPLATE.format(literal=_LITERAL_SEGMENT)
_ROUTE: Final = re.compile(rf"[A-Z][A-Z_-]* ({_ROUTE_PATH})")  # such as "POST /shops/*/orders"
_PARAMETER: Final = re.compile(r"(?<=/)\{\w+\}(?=/|$)")  # a whole segment such as "{id}", without a converter
_ID: Final = re.compile(r"-?[0-9]+|[0-9a-fA-F-]{16,}|[0-7][0-9A-Z]{25}")  # a number, a UUID or hash, or a ULID


class JoinablePaths:
    """
    The endpoints whose requests may join a transaction. See the `paths` argument of `ASGIMiddleware`.

    Args:
        setting: The name by which messages refer to the list.

    Raises:
        ConfigError: An entry is not of the form "POST /shops/*/orders" or "/orders".
    """

    def __init__(self, paths: str | Iterable[str] | None, setting: str = "the middleware's `paths`") -> None:
        self._setting = setting
        self._routes: list[re.Pattern[str]] = []
        self._prefixes: list[re.Pattern[str]] = []
        if paths is None:
            log.warning(
                "%s is not set, so every request that carries a transaction will be refused. List the endpoints that "
                'you have reviewed, as in ["POST /shops/*/orders"], or set it to [] if this service only begins '
                "transactions",
                setting,
                extra={"event": "transaction.no-paths"},
            )
            return
        # A value of the wrong type counts as one entry too, so that `_add_entry` rejects it.
        is_single_entry = isinstance(paths, str) or not isinstance(paths, Iterable)
        entries = [paths] if is_single_entry else paths
        for entry in entries:
            self._add_entry(entry)

    def _add_entry(self, entry: object) -> None:
        pattern = _PARAMETER.sub("*", entry) if isinstance(entry, str) else ""
        if _ROUTE.fullmatch(pattern):
            self._routes.append(_compile_wildcards(pattern))
        elif _PATH_PREFIX.fullmatch(pattern):
            self._prefixes.append(_compile_wildcards(pattern.rstrip("/") + "/"))
        else:
            raise ConfigError(
                f'{self._setting} must list routes like "POST /shops/*/orders" or prefixes like "/orders"; got '
                f"{entry!r}. Name one method, in upper case, and write * or {{id}} for a whole segment that varies. "
                "Converters such as {id:int} and <int:pk> are not supported"
            )

    def explain_refusal(self, method: str, path: str) -> str:
        """Return the reason why a request for the percent-decoded `path` may not join, or "" if it may."""
        # Normalise the request as frameworks do before they route it.
        method = method.upper()
        path = path or "/"
        # Refuse a path such as "/orders/../admin". We cannot know whether the application resolves "..", so we cannot
        # know which endpoint it would reach. The check allows for a second round of decoding, and for other separators.
        segments = re.split(r"[/\\;]", unquote(path))
        has_dots = "." in segments or ".." in segments
        if not has_dots and self._is_listed(method, path):
            return ""
        return self._describe_refusal(method, path, has_dots=has_dots)

    def _describe_refusal(self, method: str, path: str, *, has_dots: bool) -> str:
        """Return the message for a refused request. If possible, it suggests an entry that would allow the request."""
        problem = f"{method} {path[:100]!r} may not join a transaction, so its handler was not run"
        route = "/".join(_generalize_segment(segment) for segment in path.split("/"))
        entry = f"{method} {route}"
        if has_dots or not _ROUTE.fullmatch(entry):
            return f"{problem}. No route can match it: check its method, and remove any empty, '.' or '..' segment"
        reason = (
            f"{problem}. Review the handler and add {json.dumps(entry, ensure_ascii=False)} to {self._setting} in the "
            "callee, or send the request in `with coordlib.independent():`"
        )
        if request_scope() is not None:
            reason += ". If middlewares are nested, this entry is for the inner one, which has its own list"
        return reason

    def _is_listed(self, method: str, path: str) -> bool:
        if any(route.fullmatch(f"{method} {path}") for route in self._routes):
            return True
        return any(prefix.match(path + "/") for prefix in self._prefixes)


def _compile_wildcards(entry: str) -> re.Pattern[str]:
    return re.compile(re.escape(entry).replace(r"\*", "[^/]+"))


def _generalize_segment(segment: str) -> str:
    """Return "*" if a segment of a path looks like an id or cannot be written in a route, or else the segment."""
    is_literal = segment.isprintable() and re.fullmatch(_LITERAL_SEGMENT, segment) and not _ID.fullmatch(segment)
    return segment if is_literal or segment == "" else "*"
