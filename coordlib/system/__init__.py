"""
All code that depends on the operating system. The rest of coordlib uses this package instead of checking the platform.

It can be imported on any system. A feature that the system lacks raises an error only when it is used.

The modules that wrap system calls are exported here, so callers write `system.sync(...)`. These others are imported by
their own names:

* `allocator` returns freed memory to the operating system.
* `cgroups` reads a member's memory limit, and the processes of its service.
* `fork` resets coordlib's state in a forked child.
* `guardian` runs a command whose descendants cannot outlive this process.
* `ownership` checks that other users of the host cannot interfere with a path.
* `shutdown` lets cluster objects finish their work before the process exits.
* `threads` has the classes of coordlib's background threads.
* `triggers` runs set-up code for a library once the application has imported that library.
* `uwsgi` decides when it is safe to start threads under uWSGI.

macOS support is tested only against an imitation of macOS that runs on Linux. It relies on the facts below. Their
sources, in parentheses, are Apple's manual pages and open-source releases. Source files are from xnu 11417.101.15
unless another project is named.

* Only F_FULLFSYNC flushes the drive's cache, so coordlib always uses it. APFS, HFS, FAT and UDF support it (fsync(2),
  fcntl(2)).
* `ftruncate` extends a file with zeros, so coordlib uses it in place of `posix_fallocate` (truncate(2)).
* During a `rename`, the new name exists at all times (rename(2)).
* `statvfs` counts blocks in units of `f_frsize` (Libc: statvfs.c).
* SEEK_DATA fails with ENXIO if there is no more data. On HFS+, contrary to the manual, it fails with ENOTTY, in which
  case coordlib reads the whole file (lseek(2), vfs_syscalls.c; hfs: hfs_readwrite.c).
* Descriptors that are copied by `dup` or `fork` share the same `flock`, so a lock can be passed to the member's process
  (flock(2)).
* F_OFD_SETLK and F_SETLEASE take different arguments than on Linux, so coordlib does not use them (sys/fcntl.h).
* CLOCK_MONOTONIC keeps running while the system sleeps (Libc: clock_gettime(3)).
* RLIMIT_NOFILE is 256 by default, and should not exceed OPEN_MAX (getrlimit(2), sys/param.h, sys/syslimits.h).
* /dev/fd lists the process's descriptors (fd(4)).
* `poll` does not support devices (poll(2)).
* `prctl`, `epoll`, `eventfd` and `pidfd_open` do not exist (syscalls.master).
* `kern.bootsessionuuid` is a read-only string, which coordlib uses as the boot id (kern_sysctl.c).
* `kill(pid, 0)` succeeds for a zombie, and `killpg` fails with EPERM if only zombies remain (kern_sig.c).
* `ps -A -o` supports the columns `ppid` and `state`, and shows a zombie's state as Z (adv_cmds: ps(1)).
* IPC_RMID is 0 (sys/ipc.h).
* `srand` seeds `rand` (Libc: rand(3)).
* The path of a Unix socket has room for 104 bytes (sys/un.h).
* Connecting to a Unix socket fails with ECONNREFUSED both when its backlog is full and when it is stale, so only the
  lock on `data_dir` can tell the two cases apart (uipc_usrreq.c).
* Only Unix sockets have an inode (sys_socket.c, uipc_usrreq.c).
* `getpeername` and `setsockopt` fail with EINVAL after a shutdown (uipc_syscalls.c, uipc_socket.c).
* Closing a socket with an SO_LINGER of 0 drops the connection (tcp_usrreq.c).
* SO_REUSEPORT does not guarantee load balancing, so coordlib does not use it (getsockopt(2)).
* Ephemeral ports start at 49152, and TIME_WAIT lasts 30 seconds (netinet/in.h, netinet/tcp_timer.h).

APFS is closed source, so it is not known how it reports holes, or what F_FULLFSYNC does for a directory.

fork(2) warns that system libraries may be unsafe in a child that does not call `exec`. A member's process forks only
once, and does so before it starts a thread or resolves a host name.
"""

from coordlib.system.clocks import CLOCK, monotonic_ms, nanosecond_clock
from coordlib.system.descriptors import open_descriptors, open_files_max, raise_limit, with_reserve
from coordlib.system.files import (
    SqliteLock,
    allocate,
    file_system_of,
    is_only_user,
    start_writeback,
    sync,
    sync_data,
    sync_directory,
    try_lock,
    unlock,
)
from coordlib.system.polling import POLLIN, POLLOUT, Waker, is_readable, open_poll, open_selector
from coordlib.system.processes import (
    ProcessWatcher,
    boot_id,
    check_member_is_supported,
    identify_process,
    identify_session_process,
    is_gone,
    is_member_supported,
    process_tree,
    seed_c_random,
    stop_and_user_signals,
)
from coordlib.system.sockets import (
    CAN_SHARE_PORTS,
    duplicate_socket,
    host_name,
    identify_network,
    identify_socket,
    interface_address,
    is_own_host,
    read_received_bytes,
    read_traffic,
    short_socket_path,
)
from coordlib.system.users import HAS_USER_IDS, describe_user, user_name

__all__ = [
    "CAN_SHARE_PORTS",
    "CLOCK",
    "HAS_USER_IDS",
    "POLLIN",
    "POLLOUT",
    "ProcessWatcher",
    "SqliteLock",
    "Waker",
    "allocate",
    "boot_id",
    "check_member_is_supported",
    "describe_user",
    "duplicate_socket",
    "file_system_of",
    "host_name",
    "identify_network",
    "identify_process",
    "identify_session_process",
    "identify_socket",
    "interface_address",
    "is_gone",
    "is_member_supported",
    "is_only_user",
    "is_own_host",
    "is_readable",
    "monotonic_ms",
    "nanosecond_clock",
    "open_descriptors",
    "open_files_max",
    "open_poll",
    "open_selector",
    "process_tree",
    "raise_limit",
    "read_received_bytes",
    "read_traffic",
    "seed_c_random",
    "short_socket_path",
    "start_writeback",
    "stop_and_user_signals",
    "sync",
    "sync_data",
    "sync_directory",
    "try_lock",
    "unlock",
    "user_name",
    "with_reserve",
]
