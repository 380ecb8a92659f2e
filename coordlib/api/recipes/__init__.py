"""
Recipes built on locks and map keys: groups, elections, barriers, latches, leases and scheduled runs.

Start with `prefixes`, which provides their building blocks: key prefixes, ephemeral keys and a watch cache.
"""
