"""
The client-side building blocks that all features share.

Start with `base`, which defines what the API objects need from their cluster. `routing` finds the shard for a name.
`codec`, `value_types` and `values` encode keys and values, and `versions` merges values written by different versions
of a class. `feed` long-polls for changes, and resumes watches and subscriptions from their `positions`. `write_buffer`
holds the reads and writes of a transaction. `guards` ties a write to the grant of a lock.
"""
