"""Adapters to other libraries. Each module needs the extra of its name, for example `pip install coordlib[tooz]`."""
