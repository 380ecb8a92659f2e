"""
Run the transaction tests of SQLAlchemy and Django, each inside a coordlib transaction: `make orm-suites`.

Every transaction also writes to a coordlib map. This forces a two-phase commit whenever a test writes to the database.

Each suite runs in a child process, under the ORM's own test runner. The modules `sqlalchemy_plugin` and `django_runner`
hook into those runners. `__main__` compares the results with `expected_failures`.
"""
