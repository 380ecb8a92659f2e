"""
The experiment that `make failover` runs: does a lock get a second holder when its servers fail?

    trial    one fault while a lock is held, and the rule by which the result is judged
    systems  the servers of each system
    locks    the lock of each system, behind one interface
"""
