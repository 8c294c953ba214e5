"""The garbage collector and the namespace and CRD controllers."""
