"""A cluster behind a real web server."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

import coordlib
from tests.support.status_site import TOKEN, Site, site_of


@pytest.fixture(autouse=True)
def _settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("COORDLIB_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("COORDLIB_HTTP_TOKEN", TOKEN)


@pytest.fixture
def cluster() -> Iterator[coordlib.Cluster]:
    with coordlib.local() as cluster:
        yield cluster


@pytest.fixture
def site(cluster: coordlib.Cluster) -> Iterator[Site]:
    with site_of(cluster.asgi()) as site:
        yield site
