"""Fixtures that serve a cluster's status page from a real web server."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordlib
from tests.support.status_site import TOKEN, Site, site_of


@pytest.fixture(autouse=True)
def _http_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORDLIB_HTTP_TOKEN", TOKEN)


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture
def site(cluster: coordlib.Cluster) -> Iterator[Site]:
    with site_of(cluster.asgi()) as site:
        yield site
