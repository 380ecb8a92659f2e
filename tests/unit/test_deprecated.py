"""Check that the deprecated names still work, and issue a warning that points to the caller."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.contrib.web import ASGIMiddleware, Origins, WSGIMiddleware, outside_transaction


@pytest.mark.parametrize("middleware", [ASGIMiddleware, WSGIMiddleware])
@pytest.mark.parametrize("options", [{"report_effects": False}, {"accepted_effects": []}])
def test_the_options_for_side_effects_warn_even_if_the_check_is_off(
    cluster: coordlib.Cluster, middleware: Any, options: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.deprecated_call(match="call coordlib.testing.report_effects") as caught:
        middleware(Mock(), cluster, **options)
    assert [warning.filename for warning in caught] == [__file__]
    assert str(caught[0].message) in caplog.messages


def test_outside_transaction_still_affects_only_http_requests(cluster: coordlib.Cluster) -> None:
    warns = pytest.deprecated_call(match=r"with coordlib\.independent\(\)")
    with cluster.transaction(timeout=60), warns as caught, outside_transaction():
        assert Origins("http://shop").export("GET", "http://shop/") is None
        assert cluster.in_transaction()
    assert [warning.filename for warning in caught] == [__file__]
