"""
The adapter that lets Django's ORM take part in distributed transactions.

Start with `resource`, which has the public class. `internals` isolates the use of Django's private API, and `catalogue`
declares the methods that are replaced. `tenants` and `thread_locals` carry a request's tenant over to the functions
that run after its commit. `row_locks`, `settings` and `migrations` each serve one smaller feature.
"""
