"""
Measurements. Nothing here checks a guarantee; tests/faults does that.

    run.py           `make bench`: what only coordlib has, such as transactions, events and shards. Begin here.
    application.py   its measuring loops, which run in the processes that hold the handles
    peers/           `make bench-peers`: puts, reads, locks and failover, beside etcd and others
"""
