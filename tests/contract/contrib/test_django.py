"""Tests of the Django integration for locks and id generators."""

from __future__ import annotations

import pytest
from django.conf import LazySettings
from django.db.migrations.serializer import serializer_factory

import coordlib
from coordlib.contrib.django import lock, register_databases
from coordlib.ids import DEFAULT, JS53, Layout

pytestmark = pytest.mark.threads_only("the adapter takes a Cluster")


def configure(monkeypatch: pytest.MonkeyPatch, cluster_setting: object, **others: object) -> None:
    """Give the adapter its own settings object, because Django's global settings can be configured only once."""
    settings = LazySettings()
    settings.configure(COORDLIB_HANDLE=cluster_setting, **others)
    monkeypatch.setattr("coordlib.contrib.django.settings", settings)


def test_lock_uses_the_cluster_from_the_settings(cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(monkeypatch, cluster)
    with lock("report", timeout=1):
        assert cluster.lock("report").locked()
    assert not cluster.lock("report").locked()


@pytest.mark.parametrize("layout", [DEFAULT, JS53], ids=["default", "js53"])
def test_a_migration_mints_the_ids_of_its_model(
    cluster: coordlib.Cluster, layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    When `ids.mint` is a field's default, Django serializes it into a migration.

    Loading that migration must not need a cluster. The loaded default must serialize to the same text, or
    `makemigrations` would report a change.
    """
    ids = cluster.ids("orders", layout=layout)
    written = serializer_factory(ids.mint).serialize()
    configure(monkeypatch, "no.such:cluster")
    loaded = eval(written[0], {"coordlib": coordlib})
    assert serializer_factory(loaded).serialize() == written
    configure(monkeypatch, cluster)
    assert ids.mint() < loaded() < ids.mint()


@pytest.mark.parametrize("cluster_setting", ["no.such:cluster", "os:path", coordlib.AsyncCluster.local()])
def test_an_invalid_cluster_setting_is_refused(cluster_setting: object, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(monkeypatch, cluster_setting)
    with pytest.raises(coordlib.ConfigError):
        lock("report")


@pytest.mark.parametrize("databases", [["default"], {"default": "shop"}])
def test_an_invalid_databases_setting_is_refused(databases: object, monkeypatch: pytest.MonkeyPatch) -> None:
    with coordlib.local() as cluster:
        configure(monkeypatch, cluster, COORDLIB_DATABASES=databases)
        with pytest.raises(coordlib.ConfigError, match="COORDLIB_DATABASES must be a dict"):
            register_databases()


def test_an_invalid_databases_setting_does_not_reveal_a_password(monkeypatch: pytest.MonkeyPatch) -> None:
    with coordlib.local() as cluster:
        configure(monkeypatch, cluster, COORDLIB_DATABASES={"a": {"finish_via": {"password": "pw" * 3}}, "b": "shop"})
        with pytest.raises(coordlib.ConfigError, match="must be a dict") as caught:
            register_databases()
    assert "pw" * 3 not in str(caught.getrepr(showlocals=True, truncate_locals=False))
