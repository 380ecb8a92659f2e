"""Delivery of changes to watches and subscriptions. A `feed` long-polls for them, and resumes from its `positions`."""
