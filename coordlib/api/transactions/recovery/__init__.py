"""
Finishing transactions in the background. The rules of recovery are in `coordlib.txn.recovery`.

* `agent` finishes interrupted commits, and searches the databases for the branches of dead processes. `search_state`
  is what it remembers of those searches, and `shared_names` reports two servers that are registered under one name.
* `forgetting` tells the log which transactions have finished everywhere.
* `gtids` assigns the ids of transactions, and estimates the transaction time by which their deadlines are judged.
* `migrations` waits for the agent before a schema migration, for as long as `branch_wait` decides.
"""
