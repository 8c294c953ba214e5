"""Peer sync: a node serves its models to other nodes, and downloads from them.

A node that has published a tree is *ready*. Nodes that download the same tree at the same time form
a *chain*, in which each reads from the one before it. Only the first, the chain's *root*, reads
from ready nodes or from the origin. `decisions.chain` has the rules for this, and this package does
the I/O.

A node sends requests only to a peer that has the certificate which that peer's status names.
Even so, peers are not trusted with content. A listing must hash to the requested digest, and every
file must hash to its digest in that listing.

    sync              `PeerSync`, through which the plugin uses this package
    options           the command-line flags
    messages          the JSON messages between plugins

Serving:

    server            the HTTPS server
    identity          its certificate
    tokens            authentication by TokenReview
    served_downloads  the progress of running downloads, as other nodes see it

Downloading:

    steering          the loop that chooses one attempt's sources
    watchdog          sends that attempt to the origin if its peers cost it too much time
    neighbours        what that attempt knows about the other nodes
    reports           requests their progress, and notices when one of them falls silent
    shared_files      the files of each share that a helper may download from the origin
    other_trees       finds unchanged files in other nodes' other trees
    directory         looks up the nodes, and the trees that they hold
    client            sends the requests to other nodes
    closed_ports      finds out why a peer did not answer, for the node's status
"""
