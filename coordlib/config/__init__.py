"""
The settings of members and clients.

`table` lists the settings, `sources` reads them from arguments, a file and the environment, and `model` has the classes
that validate and hold them. `etcd` parses the setting `log`, `durations` parses times, and `directories` handles
`data_dir` and `local_dir`.
"""
