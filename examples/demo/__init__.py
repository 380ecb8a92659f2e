"""
A demo of a shop that survives crashes. Run it with `make demo` or `python -m examples.demo`.

Start by reading `orders.py` and `ledger.py`, which are the application. `story.py` runs the application and kills its
processes, and `books.py` checks the result.
"""
