"""Lets pytest rewrite the suite's asserts, so that they show their values."""

import pytest

pytest.register_assert_rewrite("coordlib.testing.suites.transport")
