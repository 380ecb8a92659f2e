"""Locks for Django."""

from __future__ import annotations

import pytest
from django.conf import LazySettings

import coordlib
from coordlib.contrib.django import lock

pytestmark = pytest.mark.threads_only("the adapter takes a Cluster")


def configure(monkeypatch: pytest.MonkeyPatch, handle: object) -> None:
    """Django's own settings are global, and can be made only once."""
    settings = LazySettings()
    settings.configure(COORDLIB_HANDLE=handle)
    monkeypatch.setattr("coordlib.contrib.django.settings", settings)


def test_the_lock_is_that_of_the_cluster_in_the_settings(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(monkeypatch, cluster)
    with lock("report", timeout=1):
        assert cluster.lock("report").locked()
    assert not cluster.lock("report").locked()


@pytest.mark.parametrize("handle", ["no.such:cluster", "os:path", coordlib.AsyncCluster.local()])
def test_a_wrong_cluster_is_refused(handle: object, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(monkeypatch, handle)
    with pytest.raises(coordlib.ConfigError):
        lock("report")
