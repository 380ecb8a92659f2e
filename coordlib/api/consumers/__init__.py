"""
Consumers, which run application code for each event.

`projections` keeps a view up to date, either in a map or in SQL `tables`. `consumer_groups` distributes streams among
workers. `runner` supervises both kinds of worker, which call the application's `handlers` and compare their
`interests`. `progress` reads their lag for the metrics and the status page.
"""
