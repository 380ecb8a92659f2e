"""
Cluster administration from Python: membership changes in `members`, and backups and leadership transfers in
`operating`.
"""
