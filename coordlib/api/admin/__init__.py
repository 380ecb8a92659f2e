"""
Cluster administration from Python.

`admin` defines `cluster.admin`, which takes backups and transfers the leadership. `members` changes the membership,
with the help of `member_lists` and `member_checks`.
"""
