"""The rules by which nodes download one tree together, so that the origin sends one copy.

Nodes that download a tree at the same time form a *chain*. Each node *follows* the one before it:
it reads that node's bytes as they arrive, and is its *downstream peer*. Only the first node, the
chain's *root*, reads from outside the chain: from *ready* nodes, which have published the tree, or
else from the origin. In this package, "root" has no other meaning.

There is no election. Each node applies these rules by itself, every two seconds and after every
failure. They change nothing and return a new state. They do no I/O themselves, but `ChainFacts.see`
may send a request, so they look at as few other nodes as possible.

    state         what a node knows and remembers, and the terms that the rules share
    order         the order of the nodes, on which all of them agree
    shape         divides a fleet into chains, and a long chain into branches
    choice        chooses the node to follow, or makes a node the root
    speed_probes  finds a node that holds the chain back
    shares        lets other nodes help a root at the origin
    stall_budget  limits the time that broken peers can cost
    slow_sources  lists the ways in which a source is found to be slow

`peers.steering` applies the rules in a plugin, and docs/peer-sync.md describes them for operators.
"""
