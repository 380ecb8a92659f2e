"""
The caller's side of a call to another application. The other side is in `api.transactions.callees`.

A call either goes to a service through the cluster's own connections, or travels with an HTTP request.

* `services` has the proxies for services. `service_calls` makes their calls, to the hosts that `service_directory`
  finds. `signatures` and `service_errors` convert the values and exceptions, on both sides.
* `exports` sends a transaction with a request. `sealing` has the keys with which both sides sign.
* `read_checks` refuses a call whose callee has read something that the transaction had already changed.
"""
