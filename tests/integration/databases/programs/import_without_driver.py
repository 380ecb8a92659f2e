"""
Import a database adapter in a process that cannot import its driver. This is expected to raise `ImportError`.

    python import_without_driver.py ADAPTER DRIVER
"""

import importlib
import sys


def main(adapter: str, driver: str) -> None:
    for module in (driver, "MySQLdb"):  # MySQLdb is the alternative to pymysql
        sys.modules[module] = None  # type: ignore[assignment]
    databases = importlib.import_module("coordlib.databases")
    getattr(databases, adapter)


if __name__ == "__main__":
    main(*sys.argv[1:])
