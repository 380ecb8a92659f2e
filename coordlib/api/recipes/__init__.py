"""
Groups, elections, barriers, latches, leases and the runs of schedulers. They are made of locks and of keys in maps.

Begin with `prefixes`: the keys under one prefix, ephemeral keys, and a watch cache.
"""
