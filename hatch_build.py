"""Compile the core with mypyc while a wheel is built. `make wheels` switches this on; pyproject.toml lists the modules."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SETUP = """
import sys
from setuptools import setup
from mypyc.build import mypycify

modules = mypycify(sys.argv[1:], group_name="coordlib", opt_level="1", debug_level="0")
# Without this, each call between compiled functions goes through a table, and none is inlined.
modules[0].extra_compile_args = [*modules[0].extra_compile_args, "-fno-semantic-interposition", "-fno-plt"]
setup(packages=[], ext_modules=modules, script_args=["--quiet", "build_ext", "--inplace"])
"""


class CompileCore(BuildHookInterface):
    """Works in a copy of the source. A compiled file beside a module would hide every later change of that module."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._folder = TemporaryDirectory()
        copy = Path(self._folder.name)
        shutil.copytree(Path(self.root, "coordlib"), copy / "coordlib")
        shutil.copytree(Path(self.root, "transports", "coordlib_zmq"), copy / "coordlib_zmq")
        files = [
            f"{package}/{name}.py" for package, names in self.config["modules"].items() for name in names
        ]
        options = ["--follow-imports=silent", "--ignore-missing-imports"]  # extras need not be installed
        subprocess.run([sys.executable, "-c", SETUP, *options, *files], cwd=copy, check=True)
        for path in [*copy.glob("*.so"), *copy.glob("coordlib*/**/*.so")]:
            build_data["force_include"][str(path)] = str(path.relative_to(copy))
        build_data.update(infer_tag=True, pure_python=False)

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._folder.cleanup()
