"""
Shows a running cluster to people and to their tools. See docs/operate/monitoring.md.

::

    observer   a client without a session: it asks all members for their status
    health     what these statuses mean: the leader, and the problems in words
    overview   everything that the status page and `coordlib status --watch` show
    web        the ASGI application: probes, metrics, and the files in page/
    metrics    Prometheus
    tracing    OpenTelemetry

Only the last three need extras. No node depends on this package, and no value of a map or an event passes through it.
"""
