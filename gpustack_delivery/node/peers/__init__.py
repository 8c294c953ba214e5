"""Node-to-node sync: a node serves the trees it has published, and takes missing ones from others.

    options         how it is switched on and what it may cost
    tokens          whose requests are answered
    tree_files      a tree's file, opened for others to read
    partial_trees   what others may read of the downloads that run here
    serving         the HTTPS listener
    discovery       who holds a digest, and who downloads it
    pulling         a listing and files from one peer
    source_monitor  whether a node that still downloads remains a good source
    ready_peers     which of those that have the whole tree
    hub_turns       whether the hub is better than a node, and the other way round
    searching       which peer next, and when it is the hub's turn
    syncing         all of it for one node, as the plugin holds it

Nothing a peer says is believed: a listing must make the digest that was asked for, and every file
must have the digest that the listing names.
"""
