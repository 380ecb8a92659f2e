"""Failed assertions in the suite show their values."""

import pytest

pytest.register_assert_rewrite("tests.unit.storage.suite")
