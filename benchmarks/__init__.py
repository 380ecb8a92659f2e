"""
`make bench`: a client of coordlib with default settings, beside a peer that does the same work.

    measurements  the rows, and the rounds in which both sides take turns
    stage         servers and worker processes on loopback
    clients       the operations of coordlib and of etcd
    transfers     a transaction over two databases, with coordlib and by hand
    shop          an order over two web services, with coordlib and by hand
    loads         ways to call an operation and time it
    report        the tables and the plot
    soak          `make soak`: do memory, descriptors and disk level off under a long load?
"""
