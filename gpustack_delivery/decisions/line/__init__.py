"""The rules by which nodes download one tree together, so that the hub sends one copy.

Nodes that download a tree at the same time form a *line*, in which each node *follows* the one
before it and reads its bytes as they arrive. Only the first node, the *head*, reads from outside
the line: from *ready* nodes, which have published the tree, or else from the hub.

There is no election. Each node applies these rules by itself, every two seconds and after every
failure. They change nothing and return a new state. They do no I/O themselves, but `View.see` may
send a request, so they look at as few other nodes as possible.

    state         what a node knows and remembers, and the terms that the rules share
    order         the order of the nodes, on which all of them agree
    shape         divides a fleet into lines, and a long line into branches
    choice        chooses the node to follow, or makes a node the head
    trials        finds a node that holds the line back
    shares        lets other nodes help a head at the hub
    patience      limits the time that broken peers can cost
    slow_sources  lists the ways in which a source is found to be slow

`peers.steering` applies the rules in a plugin, and docs/peer-sync.md describes them for operators.
"""
