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

The processes on a host share their member as follows:

* The member is not the application's child, because servers such as gunicorn collect the exits of all their children,
  and the process that starts it is often the first to exit.
* The processes coordinate through files, because new code or a new secret may be unable to talk to the old member. File
  locks are also released when their process exits, so no cluster object has to hand a role over to another.
* The member runs the version of the code that appeared most recently, judged by when each version created its first
  cluster object. When all the cluster objects of that version have gone, the member reverts to the earlier version.
  This way, both a reload and its rollback work, and old workers that are forked late have no effect.
* The last `close()` stops the member and waits for it, so that the directory and the port are free for a test, a
  restore or the next release.
* A cluster object that has seen its member in a cluster never restarts it on an empty directory. That member could form
  a new cluster, which would grant the locks that the old one's clients still hold.
"""
