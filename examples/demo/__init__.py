"""The demo: `python -m examples.demo`, or `make demo`. Begin with story.py.

It runs orders_service.py, placing_orders.py and teller.py of the folder above, kills them, and checks their records.
"""
