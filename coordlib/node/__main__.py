"""The program of a member's process. Its arguments only label it for `ps`. See `process.server.main`."""

import os

if __name__ == "__main__":
    # So it is no child of the application, which may wait for all its children, or count their exits as those of workers.
    if os.fork():
        os._exit(0)
    from coordlib.node.process.server import main

    main()
