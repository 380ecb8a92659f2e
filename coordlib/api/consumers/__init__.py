"""
Running the application's code for each event.

`projections` keeps one view current, in a map or in `tables`. `consumer_groups` shares the streams among workers. The `runner`
supervises the workers of both, and they call `handlers`.
"""
