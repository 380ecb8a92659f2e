"""
Importing this module makes Django use psycopg2, although psycopg 3 is installed.

Django chooses its driver once per process. To run tests this way:

    python -m pytest -p tests.support.django_on_psycopg2
"""

import sys
from importlib import import_module

import pytest

with pytest.MonkeyPatch.context() as patch:
    patch.setitem(sys.modules, "psycopg", None)
    assert import_module("django.db.backends.postgresql.base").Database.__name__ == "psycopg2"
