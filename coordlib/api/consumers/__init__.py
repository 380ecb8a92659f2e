"""
Consumers, which run application code for each event in the cluster's streams. There are two kinds:

* `projections` keeps a view up to date. The view is in a replicated map or in SQL tables (`views`, `tables`).
  `projection_worker` applies the events, after `view_checks` has found it safe. When handlers change, `interests`
  chooses the workers that may work, and `view_types` notices events that the view has skipped.
* `consumer_groups` divides the streams among several processes, which handle each event at least once.
  `group_state` describes what a group stores, and `group_worker` processes the events, with the help of `group_claims`,
  `group_types` and `held_streams`. `parked_events` lists, replays and discards what the workers have set aside.

A *worker* is the object that does a consumer's work in one process. In one *round*, it processes some events, or waits
briefly for them. Of the workers of a projection, the one that holds its lock does the work, and the others are
*standbys*. A group divides the streams into *partitions*, and *parks* an event that has failed too often, so that its
partition can continue. By default, it also *holds* the event's stream, and keeps retrying.

The other modules serve both kinds of consumer:

* `runner` calls a worker in a loop, and backs off after an error. `worker` defines the interface between the two.
* `hung_calls` notices when the application's code has not returned for too long.
* `handlers` calls the application's function for each event.
* `progress` measures how far each consumer is behind, for the metrics and the status page. It gets the positions of
  projections from `projection_metrics`.
* `stuck` records which consumers are stuck on an error, for the metrics.
"""
