"""Check that settings are validated and converted to internal units."""

from __future__ import annotations

from typing import Any

import pytest

import coordlib
from coordlib.config.model import drift_percent
from coordlib.wire.keys import generate_secret

SECRET = generate_secret(bytes)
ENDPOINT = "tcp://127.0.0.1:7400"


@pytest.mark.parametrize(
    ("bound", "percent"),
    [(0, 0), (0.0, 0), (0.0001, 1), (0.009, 1), (0.01, 1), (0.011, 2), (0.07, 7), (0.14, 14), (0.2, 20)],
)
def test_the_drift_bound_is_rounded_up(bound: float, percent: int) -> None:
    """0.07 must become 7%, not 8%, even though 0.07 * 100 is slightly more than 7 in floating point."""
    assert drift_percent(bound) == percent


@pytest.mark.parametrize("bound", [-0.01, 0.21, float("nan"), float("inf"), "0.01", [], True])
def test_an_invalid_drift_bound_is_refused(bound: object) -> None:
    with pytest.raises(coordlib.ConfigError, match="drift_bound"):
        drift_percent(bound)
    for connect in (coordlib.connect, coordlib.connect_async):
        with pytest.raises(coordlib.ConfigError, match="drift_bound"):
            connect(ENDPOINT, cluster="shop", secret=SECRET, drift_bound=bound)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"COORDLIB_DATA_DIR": "data"}, "coordlib move"),
        ({"COORDLIB_MEMBERS": f"a={ENDPOINT}"}, "only sets the endpoint of this member"),
        ({"COORDLIB_NODE": "a/b"}, "node must be"),
        ({"COORDLIB_LOG": "redis://host"}, "log must look like"),
        ({"COORDLIB_LOG": "etcd://host/prod#old"}, "without quotes or a comment"),
        ({"COORDLIB_LOG": 'etcd://host/prod"'}, "without quotes or a comment"),
        ({"COORDLIB_SHARDS": "2"}, "shards"),
    ],
)
def test_a_log_in_etcd_needs_three_settings_and_excludes_some(variables: dict[str, str], words: str) -> None:
    needed = {"COORDLIB_CLUSTER": "shop", "COORDLIB_SECRET": SECRET, "COORDLIB_LOG": "etcd://127.0.0.1"}
    coordlib.Cluster.from_env(needed)
    with pytest.raises(coordlib.ConfigError, match=words):
        coordlib.Cluster.from_env(needed | variables)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"secret": [SECRET] * 5}, "at most 4 entries"),
        ({"heartbeat": 0.004}, "at least 0.005 seconds"),
        ({"etcd_events_limit": 0}, "etcd_events_limit must be"),
        ({"members": {f"m{port}": f"tcp://host:{port}" for port in range(1, 1000)}}, "a cluster has at most"),
        ({"data_dir": ""}, "data_dir must be a path"),
    ],
)
def test_an_invalid_member_setting_is_refused(arguments: dict[str, Any], words: str) -> None:
    valid: dict[str, Any] = {
        "cluster": "shop",
        "node": "a",
        "members": {"a": ENDPOINT},
        "secret": SECRET,
        "data_dir": "data",
    }
    with pytest.raises(coordlib.ConfigError, match=words):
        coordlib.Cluster(**valid | arguments)


def test_a_client_needs_at_least_one_endpoint() -> None:
    with pytest.raises(coordlib.ConfigError, match="no endpoint to connect to"):
        coordlib.connect([], cluster="shop", secret=SECRET)
