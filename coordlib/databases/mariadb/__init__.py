"""
MariaDB and MySQL, through PyMySQL or mysqlclient.

`resource` has the public classes. Together with `branch`, it implements two-phase commit with XA statements. Their
helpers are `markers`, `statement_watch` and `killer`. `servers` has the differences between the servers, and `drivers`
hides those between the drivers.
"""
