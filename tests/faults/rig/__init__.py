"""
The fault rig, which injects real faults into real processes. Run it with `make nemesis`.

The rig runs a workload in several applications, using real sockets and files. Some applications start a cluster member,
and the others connect as clients. The rig kills and pauses these processes, partitions their network, fills their disks
and cuts their power. Each application records a history of its operations. At the end of a run, the rig checks these
histories and the data on every member. See docs/internals/testing.md.

    __main__.py      the command line
    run.py           the phases of a run
    faults.py        the faults, each of which is applied, healed and checked for an effect
    workloads/       the workloads and their checks
    application.py   the program that runs a workload and answers the rig's requests
    processes.py     the classes that control application and member processes
    fleet.py         all processes of a run
    network.py       the interface for network faults, implemented by netns.py and proxy.py
    http_proxy.py    a proxy that drops, duplicates and delays HTTP messages
    disks.py         plain directories, and small filesystems that can fill up or lose power
    shim.py, shim.c  an LD_PRELOAD library that breaks or slows fsync, and shifts the wall clock
    capabilities.py  detection of the faults that this machine supports
    workspace.py     the system resources of a run, and their cleanup

The rig is independent of the simulator. Its seed chooses the faults, but cannot reproduce a run exactly, because the
timing depends on the machine.
"""
