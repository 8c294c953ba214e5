"""Downloads a model's files into the store, from its source and other nodes. It needs no cluster.

A *transfer* is the download of one manifest into one `Ingest`, the store's object that writes and
verifies the files. A transfer reads byte ranges from *sources*: the *origin*, which is the
artifact's own source, and any number of peers. All transfers of a node share one `Scheduler`, which
has a limited number of *streams*. A stream is a thread that runs one request at a time. A
*tenant* is the unit among which streams are shared fairly; in the plugin it is a namespace.

Start with `scheduler`, and then read `transfer` and `plan`.

scheduler     runs the streams and the timer, and owns the lock that guards all transfers
turns         decides which download gets a free stream, and which must give one up
transfer      tracks one download's sources, and handles timeouts, retries and failures
choosing      picks the range and the source of the next request, and finds slow requests
following     paces the requests for files that a peer is still downloading
retries       chooses the pause before a retry, and reports long waits
pacing        restarts a request that is far slower than its source's others
plan          records which ranges of a file are missing and which are in flight
range_reader  runs one request, and passes its body to the store
limits        sets the ceilings for streams, memory and bandwidth
throttle      measures the requests, to use only the streams and the memory that help
source        defines the interface of a source
origin        implements that interface for the origin
locations     caches the signed URL to which the origin redirects
responses     classifies the response to a range request
sampling      fetches a small range as proof that a credential may read a file
reuse         takes files from the node's other trees instead of downloading them
cancellation  stops an attempt from another thread
"""
