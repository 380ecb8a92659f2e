"""
Noticing the exceptions that web frameworks turn into responses.

A transaction that surrounds a framework's error handling sees only an ordinary response, and would commit a
half-finished request. That applies when coordlib's middleware runs a request in the transaction of its sender, and when
the application begins a transaction in a middleware of its own.

In the second case we have no reference to the application, and no framework has a signal for a handled exception. So,
as error trackers do, `django`, `flask` and `starlette` wrap the methods through which exceptions pass, and call
`reporting.report_failure`. Outside a transaction, the wrappers have no effect.
"""
