"""
Cluster administration from Python.

`admin` defines `cluster.admin`, which takes backups and transfers the leadership. `members` changes the membership.
"""
