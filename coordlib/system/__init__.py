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
