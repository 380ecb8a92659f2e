"""
What all features share on the caller's side.

Begin with `base`: what a handle needs from its cluster. `routing` finds the shard of a name. `codec`, `value_types` and
`values` encode keys and values, and `versions` merges those of two versions of a class. `feed` long-polls for changes, and
resumes watches and subscriptions from their `positions`. `write_buffer` holds the reads and writes of a transaction. `guards`
ties a write to the grant of a lock.
"""
