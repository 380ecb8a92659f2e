"""
The processes and threads in which members run, and the supervisors that start them.

All cluster objects on a host share one member. The supervisor of each of them starts the member if it is not running.
It also *attaches* to the member's directory with a *version*, which is a fingerprint of the code and settings that it
expects the member to have.

* `host_supervisor` is that supervisor. Start reading there.
* `spawning` starts and watches a separate process for the member.
* `server` runs the member, usually in a process of its own, and decides when it stops.
* `directory` has the files through which the supervisors and the server coordinate. `versions` decides with which
  code and settings the member runs, and `owners` checks that its directory does not belong to another user.
* `memory_supervisor` runs the in-memory member behind `local()`.
* `restore` builds a data directory from a backup. `move_in` and `move_out` migrate a stopped cluster to or from etcd,
  which they access through `stored_cluster`. All of these are offline tools.
"""
