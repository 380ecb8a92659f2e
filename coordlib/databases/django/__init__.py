"""
The adapter that lets Django's ORM take part in distributed transactions.

Start with `resource`, which has the public class.

* `lookup` enlists a connection when a transaction first uses it, and checks each statement.
* `branches` has a transaction's work on that connection, and `atomic_requests` makes room for it in an atomic view.
* `registered` lists the registered databases for those modules.
* `internals` and `patching` isolate the use of Django's private API. `catalogue` declares the replaced methods.
* `tenants` and `thread_locals` carry a request's tenant over to the functions that run after its commit.
* `atomic_blocks`, `callbacks`, `row_locks`, `settings` and `migrations` each serve one smaller feature.
"""
