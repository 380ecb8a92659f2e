"""
Everything that coordlib replaces in other libraries.

Each replacement is declared in `catalogue`, and is made through its entry there. Its wrapper lives with the adapter
that needs it; those for web frameworks are in `views`::

    catalogue.FLASK_DISPATCH.install(wrap)  # now, for the whole process
    catalogue.PYMYSQL_QUERY.apply(connection, query)  # for one object, until `remove`
    patches.defer("flask", install)  # when a transaction begins, once Flask has been imported

A patch that does not fit the installed version of its library is left out, so that code outside transactions keeps
working. If safety depends on it, every transaction fails from then on.

After changing the catalogue, run `python -m tests.project.test_patches_page` to update docs/reference/patches.md.
"""

from coordlib.patches.patch import check, defer, install_deferred

__all__ = ["check", "defer", "install_deferred"]
