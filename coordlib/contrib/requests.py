"""
An adapter for requests that propagates the current transaction to the listed services.

A request to one of those services takes part in the transaction. The *call* is coordlib's record of one such request.
It provides the header that names the transaction, and receives the service's *vote* from the response, which says
whether the service can commit. See docs/guide/transactions.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypedDict, Unpack

from coordlib.contrib.web import HEADER, VOTE_HEADER
from coordlib.contrib.web.caller import Origins, receive_response
from coordlib.system import fork

with fork.importing_extra("requests"):
    import requests
    from requests.adapters import HTTPAdapter
    from urllib3 import Retry

__all__ = ["Adapter"]


class _AdapterOptions(TypedDict, total=False):
    """The arguments of `HTTPAdapter`."""

    pool_connections: int
    pool_maxsize: int
    max_retries: Retry | int
    pool_block: bool


class Adapter(HTTPAdapter):
    """
    A transport adapter for requests that propagates the current transaction to other services.

    Mount it on a session, and list the origins of the services that should take part::

        session = requests.Session()
        session.mount("http://", Adapter(["http://inventory:8000"]))

    It behaves like `coordlib.contrib.httpx.Transport`.

    Args:
        options: Keyword arguments for `HTTPAdapter`.

    .. versionadded:: 0.1
    """

    __attrs__ = [*HTTPAdapter.__attrs__, "_origins"]  # the attributes that are pickled

    def __init__(self, origins: str | Iterable[str], **options: Unpack[_AdapterOptions]) -> None:
        self._origins = Origins(origins)
        super().__init__(**options)

    def send(
        self, request: requests.PreparedRequest, stream: bool = False, timeout: Any = None, *args: Any, **options: Any
    ) -> requests.Response:
        call = self._origins.export(request.method or "", request.url or "")
        # Change only a copy, because the library builds redirects from the original, and they may go to other hosts.
        request = request.copy()
        request.headers.pop(HEADER, None)  # a header that was copied from another request must not be sent
        if call is None:  # there is no transaction, or the URL belongs to none of the services
            return super().send(request, stream, timeout, *args, **options)
        request.headers[HEADER] = call.header
        with call:
            response = super().send(request, stream, _at_most(timeout, call.timeout), *args, **options)
        del request.headers[HEADER]  # `response.request` would otherwise expose the transaction header
        try:
            receive_response(call, response.status_code, response.headers.get(VOTE_HEADER))
        except BaseException:
            response.close()
            raise
        return response


def _at_most(timeout: Any, seconds: float) -> Any:
    """
    Cap a requests timeout at `seconds`.

    The timeout may be None, a number, a pair of these, or a `urllib3.Timeout`.
    """
    if hasattr(timeout, "clone"):  # a `urllib3.Timeout`
        timeout = timeout.clone()
        timeout.total = _at_most(timeout.total, seconds)
        return timeout
    if isinstance(timeout, tuple):
        return tuple(_at_most(part, seconds) for part in timeout)
    return seconds if timeout is None else min(timeout, seconds)
