"""State without a quorum: replicas of maps that are written anywhere, and converge by gossip."""
