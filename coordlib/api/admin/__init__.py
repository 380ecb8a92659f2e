"""
Cluster administration from Python.

`members` changes the membership, and `operating` takes backups and transfers the leadership.
"""
