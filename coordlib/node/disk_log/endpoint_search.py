"""
Finds the members that have moved to a new endpoint. This module performs no I/O.

Two members have two connections, one opened by each of them. A member that has moved can still connect to the others,
but they cannot connect to it. It therefore sends them a `MemberList`, which has the endpoint from its own settings.
They try that endpoint too, and once the member has answered there, the leader records it in the log. An endpoint that
works is never given up, because it may be that of a proxy.

To *dial* an endpoint is to keep trying to connect to it. A member's *candidates* are the endpoints that this node's
settings and the log have for it. A peer is *up* while this node's own connection to it is established.

There is no command like etcd's `member update`, because it would need a quorum, which the move may have broken, and
could disagree with the address on which the member listens.
"""

from __future__ import annotations

from typing import Final

from coordlib.node.actions import Actions
from coordlib.node.peers import Peer, Peers
from coordlib.wire.messages import MemberList

__all__ = ["EndpointSearch"]

SEARCH_SECONDS: Final = 3
"""How long each of a member's possible endpoints is tried before switching to the next."""


class EndpointSearch:
    """Chooses the endpoint at which this node tries to reach each peer. The member's kernel calls all its methods."""

    def __init__(self, peers: Peers, out: Actions) -> None:
        self._peers = peers
        self._membership = peers.membership
        self._out = out

    def search(self) -> None:
        """
        Try other endpoints for unreachable members, and send this node's endpoint to those that have not found it.

        Called once a second.
        """
        membership = self._membership
        for name, peer in self._peers.known.items():
            # A reachable peer that has not connected back may be looking for this node at an old endpoint.
            has_not_connected_back = peer.is_up and peer.is_one_way
            if self._peers.is_formed and has_not_connected_back:  # "formed": this node belongs to a cluster
                self._out.send(name, membership.member_list)
            # Count the seconds spent on the peer's current endpoint, starting at 1 for each endpoint.
            peer.dialing_second = 0 if peer.is_up else peer.dialing_second + 1
            if peer.dialing_second > SEARCH_SECONDS:
                peer.dialing_second = 1
                self._dial_next_endpoint(name, peer)

    def _dial_next_endpoint(self, name: str, peer: Peer) -> None:
        """Switch to the next of the endpoints at which an unreachable peer might be, trying them in rotation."""
        # A peer that has connected to this node, but cannot be reached by it, may have sent its new endpoint.
        claimed = peer.reported_endpoints.get(name) if peer.is_one_way else None
        possible = [claimed, *self._membership.candidates(name)]
        endpoints = [endpoint for endpoint in dict.fromkeys(possible) if endpoint]  # without duplicates
        if not endpoints:
            return
        next_index = 0
        if peer.endpoint in endpoints:
            next_index = (endpoints.index(peer.endpoint) + 1) % len(endpoints)
        self._membership.dial(name, endpoints[next_index])

    def note_reported_endpoints(self, name: str, member_list: MemberList) -> None:
        """Remember the addresses that the peer `name` uses. If its own address is new, try to reach it there."""
        peer = self._peers.known[name]
        endpoints = dict(member_list.endpoints)
        has_moved = endpoints.get(name) != peer.reported_endpoints.get(name)
        peer.reported_endpoints = endpoints
        if has_moved and not peer.is_up and name in self._membership.records:
            # Give the present endpoint its full time again, because a connection to it may be about to succeed.
            peer.dialing_second = 1
            # Switch immediately only if the settings or the log also have the new address. Otherwise `search` tries it.
            if endpoints.get(name) in self._membership.candidates(name):
                self._membership.dial(name, endpoints[name])

    def note_answer(self, name: str) -> None:
        """Record where the trusted peer `name` has answered. If the address is new, confirm it to the peer."""
        if self._membership.note_answer(name, self._peers.known[name].endpoint):
            self._out.send(name, self._membership.member_list)

    def unrecorded_endpoints(self) -> list[tuple[str, bytes, str]]:
        """
        Return the (name, disk id, endpoint) of the members that have moved without the log knowing it.

        A member has moved if it has been reached at the endpoint in its own settings, and the member list has a
        different endpoint for it. The leader appends these endpoints to the log.
        """
        membership = self._membership
        node_id = membership.node_id
        connected = {name: peer for name, peer in self._peers.known.items() if peer.is_up and peer.is_trusted}
        # A peer is confirmed if this node is connected to it at the endpoint that the peer reports for itself.
        confirmed = [name for name, peer in connected.items() if peer.reported_endpoints.get(name) == peer.endpoint]
        # This node is confirmed if any peer reports the same endpoint for it as it has itself.
        own_endpoint = membership.dialed.get(node_id)
        if any(peer.reported_endpoints.get(node_id) == own_endpoint for peer in connected.values()):
            confirmed.append(node_id)
        return [
            (name, disk_id, membership.dialed[name])
            for name, disk_id in membership.disks.items()
            if name in confirmed and membership.dialed[name] != membership.listed_endpoint(name)
        ]
