"""The Kubernetes manifests of the examples."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from tests.support.programs import ROOT

EXAMPLES = ROOT / "examples/kubernetes"


def example_objects(directory: Path = EXAMPLES) -> list[dict[str, Any]]:
    return [each for path in sorted(directory.glob("*.yaml")) for each in yaml.safe_load_all(path.read_text("utf-8"))]


class Workload:
    """The StatefulSet or the Deployment in examples/kubernetes."""

    def __init__(self, kind: str) -> None:
        objects = example_objects()
        (found,) = (each for each in objects if each["kind"] == kind)
        self.spec = found["spec"]
        self.pods = [f"{found['metadata']['name']}-{index}" for index in range(self.spec["replicas"])]
        self.grace_seconds = self.spec["template"]["spec"]["terminationGracePeriodSeconds"]
        (self.container,) = self.spec["template"]["spec"]["containers"]
        self._config_maps = {each["metadata"]["name"]: each["data"] for each in objects if each["kind"] == "ConfigMap"}

    def environment(self, pod: str, secrets: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
        """Return the variables of the pod's container. Paths in a volume are moved to a directory named `pod`."""
        variables: dict[str, str] = {}
        for source in self.container["envFrom"]:
            variables |= self._config_maps[source["configMapRef"]["name"]]
        for variable in self.container["env"]:
            match variable:
                case {"name": name, "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    variables[name] = pod
                case {"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}}:
                    variables[name] = secrets[secret][key]
                case _:
                    variables[variable["name"]] = variable["value"]
        for mount in self.container.get("volumeMounts", []):
            variables = {name: re.sub(f"^{mount['mountPath']}/", f"{pod}/", text) for name, text in variables.items()}
        return variables
