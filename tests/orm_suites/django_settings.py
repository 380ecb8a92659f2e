"""Settings for Django's `runtests.py`. The server and the user come from PGHOST and PGUSER."""

import os
import sys

if os.environ["ORM_SUITES_DRIVER"] == "psycopg2":
    # Django uses psycopg 3 whenever it can import it.
    sys.modules["psycopg"] = None  # type: ignore[assignment]

DATABASES = {alias: {"ENGINE": "django.db.backends.postgresql", "NAME": alias} for alias in ("default", "other")}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "test"
TEST_RUNNER = os.environ["ORM_SUITES_RUNNER"]
USE_TZ = False
