"""
The demo: `make demo`, or `python -m examples.demo`.

The application is `orders.py` and `ledger.py`: read them first.
`story.py` runs it and kills it, and `books.py` checks the result.
"""
