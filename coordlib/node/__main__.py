"""The entry point of a member process. The arguments only label the process for `ps`. See `process.server.main`."""

import os

if __name__ == "__main__":
    # The application has started this process, and might wait for all its children or treat them as workers. So fork
    # and let the parent exit, which leaves the member running in a process that is not the application's child.
    if os.fork():
        os._exit(0)
    from coordlib.node.process.server import main

    main()
