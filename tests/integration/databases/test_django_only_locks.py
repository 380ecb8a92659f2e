"""
Tests of the warning about `atomic()` in projects that only use locks, and so register no database.

Each project runs in its own interpreter, because Django can only be configured once.
"""

from __future__ import annotations

import re
import subprocess
import sys
from textwrap import dedent

import pytest

pytestmark = pytest.mark.slow

PROJECT = """
import warnings
import django
from django.conf import settings
from django.db import transaction
import coordlib

DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    "legacy": {"ENGINE": "django.db.backends.oracle"},  # its driver is not installed
}
settings.configure(DATABASES=DATABASES, COORDLIB_HANDLE="__main__.cluster")
django.setup()
cluster = coordlib.local(shards=2)
"""


def run(*parts: str) -> str:
    """Run a program in which warnings are errors, and return its output."""
    command = [sys.executable, "-W", "error::RuntimeWarning", "-c", "\n".join(map(dedent, parts))]
    return subprocess.check_output(command, text=True, timeout=60)


def test_a_lock_inside_atomic_warns_at_the_applications_line_and_shows_its_filter() -> None:
    program = """
        def use_locks():
            with transaction.atomic():
                with cluster.lock("a"):
                    pass
                with cluster.try_lock("a"):
                    pass
                lock = cluster.lock("a")
                lock.acquire()
                lock.release()

        with warnings.catch_warnings(record=True, action="always") as caught:
            use_locks()
        print(*(warning.filename for warning in caught))
        exec(str(caught[0].message).partition("rows, call ")[2])
        use_locks()
    """
    assert run(PROJECT, program).split() == ["<string>"] * 3


def test_the_warning_names_each_locked_function() -> None:
    program = """
        @cluster.locked("a")
        def pay(): ...

        @cluster.locked("a", if_held="skip")
        def refund(): ...

        with warnings.catch_warnings(record=True, action="default") as caught, transaction.atomic():
            for function in (pay, pay, refund):
                function()
        print(*(warning.message for warning in caught))
    """
    assert re.findall(r"the lock of (\w+)", run(PROJECT, program)) == ["pay", "refund"]


def test_locks_that_outlast_the_commit_and_internal_locks_do_not_warn() -> None:
    program = """
        import unittest
        from django.test import TestCase
        from coordlib.contrib.django import lock

        with cluster.lock("a"), lock("b"), transaction.atomic():
            pass
        with cluster.rlock("a"), transaction.atomic(), cluster.rlock("a"):
            pass
        with transaction.atomic():
            held = cluster.lock("a")
            held.acquire()
            transaction.on_commit(held.release)
            with cluster.election("e"):
                pass

        class Test(TestCase):
            def test(self):
                with cluster.lock("a"):
                    print("in a test")

        del DATABASES["legacy"]  # `TestCase` loads every backend
        unittest.TestSuite([Test("test")]).debug()
    """
    assert run(PROJECT, program) == "in a test\n"


def test_a_lock_works_with_an_unsupported_django() -> None:
    program = """
        with transaction.atomic():
            blocks = vars(transaction.get_connection()).pop("atomic_blocks")  # Django 4.0 does not have them
            with cluster.lock("a"):
                print("locked")
            transaction.get_connection().atomic_blocks = blocks
    """
    assert run(PROJECT, program) == "locked\n"


def test_a_lock_neither_imports_nor_configures_django() -> None:
    program = """
        import os, sys
        import coordlib

        os.environ["DJANGO_SETTINGS_MODULE"] = "this"  # this module prints some text when it is imported
        with coordlib.local() as cluster:
            with cluster.lock("a"):
                print("django" in sys.modules)
            from django import conf, db
            with cluster.lock("a"):
                print(conf.settings.configured)
    """
    assert run(program).split() == ["False", "False"]
