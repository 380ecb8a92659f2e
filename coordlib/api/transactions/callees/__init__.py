"""
Serving a call as a part of another application's transaction. The caller's side is in `api.transactions.calls`.

* `joining` receives a transaction that has arrived with a request.
* `hosting` answers the calls to a service. `handler_methods` finds the service's operations, and `hosted_service`
  runs them.
* `callee` ends the transaction's block in both cases, by voting instead of committing.
"""
