"""
The benchmarks that `make bench` runs.

They compare a coordlib client, with default settings, to a peer that does the same work.

    measurements  the rows of the table, and the rounds in which the two sides alternate
    stage         servers and worker processes on the loopback interface
    servers       Redis and ZooKeeper servers
    model         a modelled network and disk for those processes
    clients       the same operations for coordlib and for etcd
    locks         the locks of Redis, PostgreSQL and ZooKeeper
    transfers     a transaction across two databases, with coordlib and by hand
    shop          an order across two web services, with coordlib and by hand
    popular       concurrent orders for the same rows, with coordlib, by hand and with plain commits
    bulk          many keys at once, in coordlib and in etcd
    events        events and aggregates, in coordlib and in the eventsourcing package
    eventual      an eventual map, and a hash in Redis
    services      a service call, and the same call with httpx and FastAPI
    orders        the dataclass that `bulk` and `services` use
    loads         ways to call an operation and time it
    report        the tables and the plot
    plots         the layout and file format that all plots share
    growth        how a member's CPU time, memory use and restart time grow with its state
    failover      `make failover`, which counts the second holders of a lock when its servers crash or freeze
    soak          `make soak`, which checks that memory, descriptors and disk use level off under a long load
"""
