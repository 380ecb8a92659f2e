"""
The delivery of changes to watches, and of events to subscriptions.

`feed` long-polls the members for them. `positions` describes how far a reader has got in a cluster with shards.
"""
