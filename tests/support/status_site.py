"""Helpers that serve a cluster's monitoring endpoints from a real web server and send requests to them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode, urlsplit

from prometheus_client.parser import text_string_to_metric_families
from starlette.types import ASGIApp

from coordlib.cli.http import serving

TOKEN = "a-token-for-the-tests"


class Site:
    """An HTTP client for the monitoring endpoints at `url`."""

    def __init__(self, url: str) -> None:
        self.url = url

    def ask(self, path: str, *, token: str = TOKEN, method: str = "GET", **query: object) -> tuple[int, str]:
        """Send a request, and return the status code and body of the response."""
        parts = urlsplit(self.url)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        with closing(HTTPConnection(parts.netloc, timeout=30)) as connection:
            connection.request(method, f"{parts.path}{path}?{urlencode(query)}", headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def overview(self, prefix: str = "") -> Any:
        return json.loads(self.ask("overview", prefix=prefix)[1])

    def table(self, title: str, prefix: str = "") -> Any:
        return {table["title"]: table for table in self.overview(prefix)["tables"]}[title]

    def metrics(self) -> dict[str, float]:
        """Fetch the Prometheus metrics as a dict. Each key is a metric's name and label values, separated by spaces."""
        return {
            " ".join([sample.name.removeprefix("coordlib_"), *sample.labels.values()]): sample.value
            for family in text_string_to_metric_families(self.ask("metrics")[1])
            for sample in family.samples
        }


@contextmanager
def site_of(application: ASGIApp, path: str = "") -> Iterator[Site]:
    """Serve `application` on a free port, and yield a client for it."""
    with serving(application, "127.0.0.1:0") as url:
        yield Site(url + path)
