"""The web application on each host. Every request takes a lock, and increments a counter under its guard."""

from wsgiref.types import StartResponse, WSGIEnvironment

import coordlib

cluster = coordlib.Cluster.from_env()
cluster.start(wait=False)


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    with cluster.lock("requests", timeout=10) as grant:
        count = cluster.counter("requests").add(guard=grant)
    start_response("200 OK", [])
    return [b"%d" % count]
