"""
The client that runs behind every cluster object, and sends the application's requests to the members.

Start reading at `kernel`, which is built from these parts:

* `session` sends requests to the leader, and keep-alives that show that this process is still running. It uses
  `lock_notices` to learn of granted and broken locks, `lock_expiries` to enforce their ttls, and `witnessed_releases`
  to release them without waiting for a disk. It records the leader's progress in `freshness`.
* `local_queries` sends the queries that any member can answer without the leader, such as polls for changes.
* `copies` maintains this process's copies of sequential maps, which the application reads in `copied_maps`.
* `status_queries` asks the members for their status.

The other modules are outside the kernel:

* `driver` is the thread that runs the kernel and performs its I/O.
* `supervisor` is a second thread, which keeps this host's member running.
"""
