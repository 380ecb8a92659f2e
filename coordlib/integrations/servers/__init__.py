"""
Letting a web server or a worker finish its transactions before it stops. There is one module for each program.

A worker waits for the outcomes of its votes before it exits, because its hooks exist only in memory. It does not keep
each request open until the outcome, which would deadlock in-process test clients and miss hosted services. It does not
block SIGTERM, because a signal mask applies to one thread and is inherited by child processes. Nor does uvicorn's
shutdown close the cluster object, which a program that embeds uvicorn may still need.

The support for uWSGI concerns forks, and is in `coordlib.system`.
"""
