from coordlib import Cluster

cluster = Cluster.from_env()
