"""The rules as pure functions: no I/O, clock or threads. Callers gather the inputs and act."""
