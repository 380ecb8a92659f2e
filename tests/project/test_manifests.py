"""Check all Kubernetes manifests against the schema of Kubernetes. `tests/faults/test_pods.py` runs them."""

from __future__ import annotations

import kubernetes_validate
import pytest

from tests.support.manifests import EXAMPLES, example_objects


@pytest.mark.parametrize("version", ["1.30", kubernetes_validate.latest_version()])
def test_every_manifest_matches_the_schema_and_has_no_unknown_fields(version: str) -> None:
    for objects in (example_objects(), example_objects(EXAMPLES / "embedded")):
        assert {"StatefulSet", "Deployment"} <= {each["kind"] for each in objects}
        for each in objects:
            kubernetes_validate.validate(each, version, strict=True)
