"""
Recipes built on locks and map keys: groups, elections, barriers, latches, leases and scheduled runs.

Start with `prefixes`, which provides their building blocks: key prefixes, ephemeral keys and a watch cache.

Recipes have no commands of their own because a command can never change, and a bug in one stops every member.
"""
