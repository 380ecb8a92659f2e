"""
Operating a cluster from Python: changes of `members`, and in `operating` backups and transfers of the leadership.
"""
