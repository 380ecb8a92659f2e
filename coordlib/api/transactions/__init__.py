"""
Transactions and services on the caller's side. The protocol is in `coordlib.txn`.

Begin with `transaction`. `coordinator` finishes transactions in the background, and `decisions` finds their outcomes.
`services` calls another application, and `hosting` answers such calls.
"""
