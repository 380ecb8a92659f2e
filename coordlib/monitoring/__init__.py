"""
Monitoring of a running cluster, for operators and their tools. See docs/operate/monitoring.md.

Most of it is based on the *status*, which is the dict in which a member describes itself. The modules are::

    observer    a client without a session, which asks all members for their status
    health      interprets the statuses, to find the leader and describe any problems
    hosts       decides whether the hosts in the settings belong to one cluster
    comparison  compares the members' states, for `coordlib doctor --state`
    base        what monitoring needs from a cluster object
    consumers   the lag and the parked events of consumers
    overview    the content of the status page and of `coordlib status --watch`; the overview_* modules build its tables
    web         the ASGI application: probes, metrics, and the files in page/
    metrics     Prometheus
    tracing     OpenTelemetry

`lock_listing` lists the locks that are held, for both the API and the status page.

Only `web`, `metrics` and `tracing` need optional dependencies. No member or client depends on this package, and it
never handles map values or event data.
"""
