"""
An adapter for requests that propagates the current transaction to the listed services.

A request to one of those services takes part in the transaction. The *call* is coordlib's record of one such request.
It provides the header that names the transaction, and receives the service's *vote* from the response, which says
whether the service can commit. See docs/guide/web-services.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from typing import Any, TypedDict, Unpack

from coordlib.api.transactions.calls.exports import ExportedCall, note_pool_wait
from coordlib.contrib.web import HEADER
from coordlib.contrib.web.caller import Origins
from coordlib.system import fork

with fork.importing_extra("requests"):
    import requests
    from requests.adapters import HTTPAdapter
    from urllib3 import Retry, Timeout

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

    List the origins of the services that should take part, and mount it on a session::

        origins = ["https://inventory:8000"]
        session = requests.Session()
        adapter = Adapter(origins)
        for prefix in ["http://", "https://", *origins, *(f"{origin}/" for origin in origins)]:
            session.mount(prefix, adapter)

    It behaves like `coordlib.contrib.httpx.Transport`. A session uses only the adapter with the longest matching
    prefix, so a request that goes to another adapter stays outside the transaction. Mount this adapter after your own,
    and list the origins without a trailing slash.

    Args:
        options: Keyword arguments for `HTTPAdapter`.
    """

    __attrs__ = [*HTTPAdapter.__attrs__, "_origins"]  # the attributes that are pickled

    def __init__(self, origins: str | Iterable[str], **options: Unpack[_AdapterOptions]) -> None:
        self._origins = Origins(origins)
        super().__init__(**options)

    def send(
        self, request: requests.PreparedRequest, stream: bool = False, timeout: Any = None, *args: Any, **options: Any
    ) -> requests.Response:
        method = request.method or ""
        url = request.url or ""
        call = self._origins.export(method, url)
        # Change only a copy, because the library builds redirects from the original, and they may go to other hosts.
        request = request.copy()
        request.headers.pop(HEADER, None)  # a header that was copied from another request must not be sent
        if call is None:  # there is no transaction, or the URL belongs to none of the services
            return super().send(request, stream, timeout, *args, **options)
        request.headers[HEADER] = call.header
        with call:
            timeout = _at_most(timeout, call.timeout)
            if self.poolmanager.connection_pool_kw.get("block"):  # otherwise a full pool opens another connection
                timeout = _PoolTimer(timeout, call)
            response = super().send(request, stream, timeout, *args, **options)
        del request.headers[HEADER]  # `response.request` would otherwise expose the transaction header
        try:
            self._origins.receive(call, method, url, lambda: request.body, response.status_code, response.headers)
        except BaseException:
            response.close()
            raise
        return response


class _PoolTimer(Timeout):
    """A request's timeout, which also measures the wait for the pool: urllib3 starts it once it has a connection."""

    def __init__(self, timeout: Any, call: ExportedCall) -> None:
        if isinstance(timeout, Timeout):
            vars(self).update(vars(timeout))
        else:
            connect, read = timeout if isinstance(timeout, tuple) else (timeout, timeout)
            super().__init__(connect=connect, read=read)
        # urllib3 starts a clone for each attempt. The clones share this list, so that only the first attempt counts.
        self._waiting_calls = [call]

    def clone(self) -> Timeout:
        return copy(self)

    def start_connect(self) -> float:
        if self._waiting_calls:
            note_pool_wait(self._waiting_calls.pop())
        return super().start_connect()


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
