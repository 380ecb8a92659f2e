"""Eventually consistent maps, whose replicas accept writes without a quorum and converge through gossip."""
