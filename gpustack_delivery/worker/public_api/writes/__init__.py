"""Makes the public API's writes, so that admission judges the user who asked for them.

The API server runs no admission on a request that it passes to an aggregated API, only on the write
that the worker then makes. So the worker makes it as the user. The chart allows that by constrained
impersonation, which is limited to these writes, and is on by default since Kubernetes 1.36. The
older right to impersonate has no such limit, and would make the worker a cluster administrator.

Where it may not act as the user, the worker writes as itself, but only if no webhook or policy can
tell the difference. Otherwise it refuses, and names the direct way to the same write.
"""
