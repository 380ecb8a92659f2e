"""The entry point of a member process. The arguments only label the process for `ps`. See `process.server.main`."""

import os

if __name__ == "__main__":
    # Fork so that the member is not a child of the application,
    # which might wait for all its children or treat them as workers.
    if os.fork():
        os._exit(0)
    from coordlib.node.process.server import main

    main()
