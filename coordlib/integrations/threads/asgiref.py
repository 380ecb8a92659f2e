"""Checking that asgiref can carry a request's context variables over to its hooks."""

from importlib import import_module

from coordlib.api.on_commit.variables import ADOPT_VARIABLES

__all__ = ["check_asgiref"]


def check_asgiref() -> None:
    """
    Check that asgiref has the private function with which `on_commit` hooks are given the request's context variables.

    If it is missing, reading it records that this version of asgiref is unsupported, and `coordlib.patches.check` then
    raises an error. Without this early check, the problem would only show when a hook runs.
    """
    ADOPT_VARIABLES.read(import_module(ADOPT_VARIABLES.module))
