"""
Transactions and services on the caller's side. The protocol is in `coordlib.txn`.

Begin with `transaction`. `decorators` runs a function again after a conflict. `coordinator` finishes transactions in the
background. `services` calls another application, and `hosting` answers such calls.
"""
