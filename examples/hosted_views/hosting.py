"""
Host a WSGI application's views as a `cluster.service`, so that all the requests of a transaction see each other's rows.

Copy this file into your project. In each worker of the web application::

    cluster.participant("store")(HostedViews(cluster, application, ["POST /orders", "POST /orders/[0-9]+/lines"]))
    cluster.host_services()

In the caller::

    client = httpx.Client(base_url=STORE, transport=ServiceTransport(cluster, "store", STORE))

The limits are these:

* Review each endpoint before you list it, as for any endpoint that joins a transaction. `COORDLIB_PATHS` does not
  apply here.
* Requests bypass your gateway and web server, with their authentication, rate limits and access logs. The
  application's own middleware still runs, but any client of the cluster can send it any header, including those that
  a gateway would set or remove. `REMOTE_ADDR` is empty.
* Views run on coordlib's threads, several at a time, so they must be thread-safe. Each transaction opens a database
  connection of its own.
* Any response of 400 or above aborts the transaction, even to a GET request. Send a lookup that may find nothing in
  `with coordlib.independent():`. A deadlock arrives as a 500 response, so `@transactional` does not retry it.
* Nothing is streamed: a request and its response must each fit into 4 MiB. The transaction's timeout replaces the
  client's.
* `coordlib.testing.report_effects()` does not check these requests.
"""

import io
import re
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import unquote, urlsplit
from wsgiref.types import WSGIApplication

import httpx

import coordlib
from coordlib.contrib.httpx import Transport

Headers = list[tuple[str, str]]


@dataclass
class Response:
    status: int
    headers: Headers
    body: bytes


class HostedViews:
    """
    A service that passes requests to a WSGI application, inside the caller's transaction.

    Args:
        endpoints: Regular expressions, one of which must match the whole of a request's method and path, as in
            "PATCH /orders/[0-9]+". Any other request raises an error, and aborts the transaction.
    """

    def __init__(self, cluster: coordlib.Cluster, application: WSGIApplication, endpoints: Iterable[str]) -> None:
        self._cluster = cluster
        self._application = application
        self._endpoints = [re.compile(each) for each in endpoints]

    def request(self, method: str, url: str, headers: Headers, body: bytes) -> Response:
        transaction = self._cluster.current_transaction()  # raises if the caller has none
        environ = _make_environ(method, url, headers, body)
        endpoint = f"{method} {environ['PATH_INFO']}"
        if not method.isalpha() or not any(each.fullmatch(endpoint) for each in self._endpoints):
            raise PermissionError(f"{endpoint!r} is not hosted. Review its view, and add it to HostedViews' endpoints")
        response = _call(self._application, environ)
        if response.status >= HTTPStatus.BAD_REQUEST:
            # The view may have done half of its work, so this must abort even if the caller ignores the status.
            transaction.fail(f"{endpoint} answered with status {response.status}")
        return response


def _make_environ(method: str, url: str, headers: Headers, body: bytes) -> dict[str, Any]:
    """Describe a request as PEP 3333 specifies."""
    parts = urlsplit(url)
    variables: dict[str, str] = {}
    for name, value in headers:
        if "_" not in name:  # as in other servers, X_User must not pass for X-User
            key = "HTTP_" + name.upper().replace("-", "_")
            variables[key] = f"{variables[key]},{value}" if key in variables else value
    variables.pop("HTTP_CONTENT_LENGTH", None)
    variables["CONTENT_TYPE"] = variables.pop("HTTP_CONTENT_TYPE", "")
    return {
        **variables,
        "CONTENT_LENGTH": str(len(body)),
        "REQUEST_METHOD": method,
        "SCRIPT_NAME": "",
        "PATH_INFO": unquote(parts.path, "latin-1"),
        "QUERY_STRING": parts.query,
        "SERVER_NAME": parts.hostname,
        "SERVER_PORT": str(parts.port or (443 if parts.scheme == "https" else 80)),
        "SERVER_PROTOCOL": "HTTP/1.1",
        "REMOTE_ADDR": "",
        "wsgi.version": (1, 0),
        "wsgi.url_scheme": parts.scheme,
        "wsgi.input": io.BytesIO(body),
        "wsgi.errors": sys.stderr,
        "wsgi.multithread": True,
        "wsgi.multiprocess": True,
        "wsgi.run_once": False,
    }


def _call(application: WSGIApplication, environ: dict[str, Any]) -> Response:
    response, body = Response(HTTPStatus.INTERNAL_SERVER_ERROR.value, [], b""), io.BytesIO()

    def start_response(status: str, headers: Headers, exc_info: object = None) -> Callable[[bytes], object]:
        response.status = int(status[:3])
        response.headers = headers
        return body.write

    chunks = application(environ, start_response)
    try:
        body.writelines(chunks)
    finally:
        if hasattr(chunks, "close"):
            chunks.close()
    response.body = body.getvalue()
    return response


class ServiceTransport(Transport):
    """
    An httpx transport that sends a transaction's requests for `origin` to the service `name`, and others over HTTP.

    Its base class refuses a request that would escape from a transaction, for example through a thread pool.

    Args:
        origin: The application's scheme, host and port, as in "http://store:8000".
        transport: The transport for HTTP requests, by default that of httpx.
    """

    def __init__(
        self, cluster: coordlib.Cluster, name: str, origin: str, *, transport: httpx.BaseTransport | None = None
    ) -> None:
        super().__init__(origin, transport=transport)
        self._cluster = cluster
        self._views = cluster.service(HostedViews, name=name)
        self._origin = httpx.URL(origin)

    def handle_request(self, request: httpx.Request) -> Any:
        is_for_service = (request.url.scheme, request.url.netloc) == (self._origin.scheme, self._origin.netloc)
        if not (is_for_service and self._cluster.in_transaction()):
            return super().handle_request(request)
        headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in request.headers.raw]
        response = self._views.request(request.method, str(request.url), headers, request.read())
        raw_headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in response.headers]
        return httpx.Response(response.status, headers=raw_headers, stream=httpx.ByteStream(response.body))
