"""
Create an order and then change it, in one transaction, through the unchanged views of a Django application.

    hosting.py             the two classes to copy into your project, and their limits
    store/                 the Django application, which does not mention coordlib
    deployment.py          the settings and the few lines that connect the two
    test_hosted_views.py   commits, aborts, hooks, error responses and concurrent callers

To try it, install PostgreSQL, Django, psycopg and httpx, and run `python -m examples.hosted_views`.
"""
