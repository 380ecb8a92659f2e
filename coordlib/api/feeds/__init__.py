"""
The delivery of a map's changes to watches, and of events to subscriptions.

`feed` fetches them from the cluster's members, with queries that wait until there is something new. `iterators` passes
them to the application. `positions` describes how far a reader has got in a cluster with shards, each of which numbers
its own events.
"""
