"""
The work that waits for the outcome of a transaction: the application's hooks, and its deferred tasks and mail.

Each transaction keeps this work in a list, which is defined in `api.context.hooks`. This package fills that list and
runs it. The adapters that intercept the messages of other libraries are in `coordlib.integrations.deferral`.

* `hook_registrar` adds a hook, together with the context variables that `variables` captures.
* `hook_runner` calls the hooks, and `background_hooks` does so for a transaction whose outcome arrives later.
* `deferral` uses hooks to hold messages back until the commit. `republishing` retries them during `outages`.
* `orm_commits` makes `cluster.on_commit` wait for an ORM's own transaction if the caller is in none of coordlib's.
"""
