"""
Holding back the tasks and mail of other libraries until the transaction that sends them has committed.

Each adapter turns a message into a hook of its transaction, which `coordlib.api.on_commit` publishes after the commit.

* `celery`, `rq`, `dramatiq`, `huey` and `django_mail` are the adapters. `queues` has what they share, and says which
  transactions defer their messages. `callees` installs them in a process that serves calls.
* `celery_replacement` refuses the one call of Celery's that cannot wait for a commit.
* `starlette` makes the background tasks of Starlette and FastAPI wait, and `starlette_sessions` reopens the request's
  SQLAlchemy sessions for them.
"""
