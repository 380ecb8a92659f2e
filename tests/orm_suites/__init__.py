"""
Run the transaction tests of SQLAlchemy and Django, each inside a coordlib transaction: `make orm-suites`.

Every transaction also writes to a map, so a test that writes to the database has to commit in two phases. Each suite
runs in a child process under its own test runner, which `sqlalchemy_plugin` or `django_runner` extends. `__main__`
compares the results with `expected_failures`.
"""
