"""The cluster object with which `coordlib locks run` runs a member. Importing it loads the whole API."""

from coordlib.api.cluster.cluster import Cluster

__all__ = ["LendingCluster"]


class LendingCluster(Cluster):
    """A cluster object whose member imposes no memory limit on the cluster."""

    _lends_member = True
