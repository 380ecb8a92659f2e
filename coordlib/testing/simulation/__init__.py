"""Deterministic simulation of whole clusters, running the production code on a simulated network, disk and clock."""
