"""Real faults on real processes: `python -m tests.faults.rig`, `make nemesis`.

Applications, the members that they start, and clients work over real sockets and files. Meanwhile this package kills
and pauses them, cuts their network, fills their disks and cuts the power. Each process writes a history of its
operations. At the end of a run the histories and the contents of all members are checked. See
docs/internals/contributing.md.

    application.py   the program of each process: it works, writes its history, and takes requests on standard input
    workloads/       the kinds of work, each with its check
    processes.py     one such process, or that of a member, seen from outside
    fleet.py         all processes of a run
    network.py       the faults of a network; netns.py and proxy.py implement them
    http_proxy.py    the faults of HTTP requests
    disks.py         directories, or small filesystems that can be full and lose power
    shim.py, shim.c  a library in front of libc: fsync that fails or is slow, a wall clock that jumps
    faults.py        all faults: apply them, heal them, and observe their effect
    run.py           one run; __main__.py: the command
    workspace.py     resources of a run on this machine, and their removal

What must not live here: parts of the simulator. Only these tests cannot be repeated from a seed, as the machine takes
part.
"""
