"""
Running the application's code for each event.

`projections` keeps one view current. `consumer_groups` shares the streams among workers. Both call `handlers`.
"""
