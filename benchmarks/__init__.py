"""
The benchmarks that `make bench` runs.

They compare a coordlib client, with default settings, to a peer that does the same work.

    sections      the rows of each table
    measurements  how a row is measured, and the rounds in which the two sides alternate
    stage         servers and worker processes on the loopback interface
    servers       Redis and ZooKeeper servers
    model         a modelled network and disk for those processes
    clients       locks and puts in coordlib and in etcd, for the loads
    locks         the locks of Redis, PostgreSQL and ZooKeeper
    transfers     a transaction across two databases, with coordlib and by hand
    shop          an order across two web services, with coordlib and by hand
    popular       concurrent orders for the same rows, with coordlib, by hand and with plain commits
    features      the operations of each feature, for both threads and asyncio
    commands      the `coordlib` command, and a script that takes a lock
    loads         ways to call an operation and time it
    report        the record of a run, and its tables
    plots         the layout and file format that all plots share
    growth        how a member's CPU time, memory use and restart time grow with its state
    failover      `make failover`, which counts the second holders of a lock when its servers crash or freeze
    soak          `make soak`, which checks that memory, descriptors and disk use level off under a long load
"""
