"""A simulated network on which every message takes the same time, and a disk that takes none."""

from coordlib.testing.simulation.surroundings import DiskProfile, NetworkProfile

ONE_WAY_MS = 10
NETWORK = NetworkProfile(delay_ms_min=ONE_WAY_MS, delay_ms_mean=ONE_WAY_MS, delay_ms_max=ONE_WAY_MS, slow_chance=0)
DISK = DiskProfile(write_ms_mean=0, write_ms_max=0, slow_chance=0)
